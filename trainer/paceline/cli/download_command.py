"""`paceline download`: fetch a training's results, with a progress bar."""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable, size_text
from paceline.client import Client, Downloaded, StoredTraining, pod_settings
from paceline.client.download import OnProgress
from paceline.client.records import RecordAddress
from paceline.client.results import Stored, Target
from paceline.client.storage import Location
from paceline_core.manifest.volume_path import VOLUME_SCHEME
from paceline_core.story import run_ids

LINE_SECONDS = 10.0  # Between progress lines, without a terminal.
LONGEST = 2000  # Characters shown per line.


def download(options: argparse.Namespace) -> int:
    """Download the results of a training, or those in a training's folder of its storage."""
    name = options.name
    if "://" in name:
        url = pod_settings.check_storage_url(name, "download")
        api = Client(options.namespace, options.context).api if url.startswith(VOLUME_SCHEME) else None
        stored = Stored(Location.of_url(url), options.id or "", is_prefix=bool(options.id))
        if run_ids.GIVEN.fullmatch(url.rpartition("/")[2]) and (
            exact := RecordAddress(stored.location).exact_address(api)
        ):
            training, _, uid = exact.rsplit("/", 2)
            stored = stored if training == url else Stored(Location.of_url(training), uid)
        if options.list:
            return _print_trainings(stored.listed(api))
        with progress_bar() as on_progress:
            downloaded = stored.download(api, Target(options.output, options.overwrite, on_progress, options.paths))
    else:
        client = Client(options.namespace, options.context)
        if options.list:
            return _print_trainings(client.stored_trainings(name))
        with progress_bar() as on_progress:
            downloaded = client.download(
                name,
                options.output,
                overwrite=options.overwrite,
                on_progress=on_progress,
                stored_id=options.id,
                paths=options.paths,
            )
    print(printable(summary(downloaded), LONGEST))
    return 0


def _print_trainings(trainings: Sequence[StoredTraining]) -> int:
    if not trainings:
        standard_streams.say("no training has stored results there")
        return 0
    row = "{:10}{:20}{:11}{:>7}{:>11}{}".format
    print(row("ID", "LAST UPLOAD (UTC)", "SCRIPT", "FILES", "SIZE", ""))
    for each in trainings:
        when = time.strftime("%Y-%m-%d %H:%M", time.gmtime(each.time)) if each.time else ""
        note = "   --resume continues this one" if each.is_resumed else ""
        print(
            printable(
                row(run_ids.short(each.id), when, each.state, f"{each.files:,}", size_text(each.size), note), LONGEST
            )
        )
    return 0


def summary(downloaded: Downloaded) -> str:
    """Return the line that tells where the results are."""
    count = len(downloaded.files)
    state = f"; {downloaded.state}" if downloaded.state else ""
    if not count and state:
        return f"there are no files{state}"
    if not count:
        return "there are no results: the script wrote no files and no whole model"
    size = size_text(sum(path.stat().st_size for path in downloaded.files))
    return f"{downloaded.folder}: {count:,} file{'s' * (count != 1)} ({size}){state}"


@contextmanager
def progress_bar() -> Iterator[OnProgress]:
    """Yield a callback that shows a download's progress on standard error: a bar on a terminal, or else lines."""
    columns = ("downloading", BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    bar = Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False, redirect_stderr=False)
    task = bar.add_task("")
    is_terminal = sys.stderr.isatty()
    shown_at: float | None = None

    def show(received: int, needed: int) -> None:
        nonlocal shown_at
        shown_at = shown_at or time.monotonic()
        if is_terminal:
            bar.update(task, completed=received, total=needed)
            (bar.start if received < needed else bar.stop)()
        elif time.monotonic() - shown_at > LINE_SECONDS:
            standard_streams.say(f"downloaded {size_text(received)} of {size_text(needed)}")
            shown_at = time.monotonic()

    try:
        yield show
    finally:
        if is_terminal:
            bar.stop()
