"""`paceline top --web`: print the URL of a running training's live page."""

import time
from contextlib import suppress
from pathlib import Path

from paceline.base.terminal.text import printable
from paceline.cli import report_command
from paceline.client.cluster_training import ClusterTraining
from paceline.diagnosis.reports import formatting, last_page, live, loss_curves, rendering, sections, steps_csv
from paceline.diagnosis.reports.sources.run_folders import ObservedRun, Run
from paceline.diagnosis.reports.sources.training_source import TrainingSource
from paceline.diagnosis.reports.step_history import Drawn
from paceline.diagnosis.reports.story import run_story
from paceline.diagnosis.telemetry.http_pages import REST_FACTOR, Html, serve
from paceline.diagnosis.telemetry.metrics import DETAILED, Instruments
from paceline_core.errors import SpecError
from paceline_core.story.story import tell

PAUSE_SECONDS = 2.0
OPEN_SECONDS = 120.0  # A page that has asked within this time may still be open.


def web(source: TrainingSource) -> None:
    """Print the URL of the training's live page. Raises SpecError.

    Unless a local run already serves the page, keep running until the training ends or the user presses Ctrl-C.
    """
    if isinstance(source, ObservedRun):
        _serve(source)
    elif isinstance(source, Run):
        address = source.watch()
        if address is None or not source.is_active():
            raise SpecError([f"{source.name}: has ended; use `paceline report` to view it"])
        print(printable(f"watch  {address}"))
    elif isinstance(source, ClusterTraining):
        _forward(source)


def end_local_page(folder: Path) -> None:
    """Give the report of a local run that has just ended to its live page, if one is open."""
    run = Run(folder)
    with suppress(OSError, SpecError):
        if time.time() - (folder / last_page.WATCHED).stat().st_mtime < OPEN_SECONDS and (address := run.watch()):
            last_page.hand_over(address, report_command.page(run)[0])


def _serve(source: ObservedRun) -> None:
    """Serve an observed job's page from its folder, on the machine where this command runs."""
    page = _render(source)
    if page is None:
        raise SpecError([f"{source.name}: is not training; try again after its first step, or use `paceline report`"])
    pages = [page]
    server = serve(
        "127.0.0.1:0", Instruments((), {}, DETAILED), {"/": lambda: pages[0]}, {f"/{last_page.PATH}": b""}.get
    )
    address = f"http://127.0.0.1:{server.server_address[1]}/"
    print(f"watch  {address}   (Ctrl-C to stop)", flush=True)
    while not source.snapshot().ended:
        began = time.monotonic()
        pages[0] = _render(source) or pages[0]
        time.sleep(max(PAUSE_SECONDS, REST_FACTOR * (time.monotonic() - began)))
    server.shutdown()
    server.server_close()
    _end(address, source)


def _render(source: ObservedRun) -> Html | None:
    run = source.of(source.root)
    snapshot = run.snapshot()
    if (status := snapshot.status) is None or snapshot.ended:
        return None
    steps = steps_csv.read(run.folder, len(status.workers), rounds=True)
    drawn = Drawn(steps, None)
    losses = loss_curves.stored(run.folder)
    events = run_story.stored_events(run.folder)
    story = tell(status.training, events, []) if events else None
    page = live.page(
        None, status, drawn, (), run.code(), snapshot.message, program=run.program(), losses=losses, story=story
    )
    return Html(page, rendering.policy())


def _forward(source: ClusterTraining) -> None:
    port = 0
    warned = False
    while True:
        try:
            if source.has_ended():
                break
            with source.kubectl.forward(source.namespace, source.first_pod(), source.page_port, port) as forwarding:
                if not port:
                    print(f"watch  http://127.0.0.1:{forwarding.port}/   (Ctrl-C to stop)", flush=True)
                port = forwarding.port
                warned = False
                forwarding.wait()
        except SpecError as error:
            if not port:
                raise
            if not warned:
                print(printable(f"{error}; retrying"), flush=True)
            warned = True
        time.sleep(PAUSE_SECONDS)
    _end(f"http://127.0.0.1:{port}/" if port else "", source)


def _end(address: str, source: TrainingSource) -> None:
    """Say how a training has ended, in the terminal and on the page at this address, which any local user can open."""
    end = source.snapshot()
    print(printable(f"{source.name} has ended: {end.phase}"), flush=True)
    if address:
        page = rendering.render(
            rendering.ENDED,
            name=source.name,
            kind="",
            phase=end.phase,
            tone=report_command.TONES.get(end.phase, "plain"),
            headline=[formatting.sentence(text) for text in (end.phase, end.message) if text],
            tiles=formatting.restarts(end.goodput),
            sections=[sections.time_spent(end.goodput)],
        )
        last_page.hand_over(address, page)
