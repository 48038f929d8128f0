"""The web page for watching a training, and its links to the logs. Served by the control server."""

import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable_lines
from paceline.diagnosis.reports import last_page, loss_curves, status_answer, steps_csv
from paceline.diagnosis.reports.code_profile import CodeProfile
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.step_history import StepHistory
from paceline.diagnosis.reports.story import published_events, run_story
from paceline.diagnosis.reports.story.timeline_recorder import TimelineRecorder
from paceline.diagnosis.telemetry.http_pages import Html, Page
from paceline_core.errors import SpecError
from paceline_core.lifecycle.launch import ProcessSettings, replicas
from paceline_core.status import Status
from paceline_core.story import run_ids
from paceline_core.story.story import Story, tell

ENDPOINTS = "endpoints.json"  # In the run folder, which only its owner can read.
OWN_PATH = re.compile(r"/[\w-]{16,}/")  # Too long to guess.
LOG_LINES = 200
MAX_LOGS = 200
FRESH_SECONDS = 1.5  # How long a page is cached, because rendering takes time from the server's work.


class WatchPage:
    """The watch page of one training: a public version and, with a run folder, a private one that links to the logs.

    `earlier` returns the losses that this process has seen before the current `history`.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        status: Callable[[], Status],
        history: Callable[[], StepHistory],
        code: Callable[[], dict[str, Any]] = dict,
        earlier: Callable[[], LossCurves] = LossCurves,
        timeline: TimelineRecorder | None = None,
    ) -> None:
        self._launch = launch
        self._timeline = timeline
        self._spec = launch.spec
        self._status = status
        self._history = history
        self._code = code
        self._earlier = earlier
        self._started = time.time()
        self._stored_losses: LossCurves | None = None
        self._is_replacement = launch.in_place
        self._folder = Path(launch.output) if launch.output else None
        self._private = _private_path(self._folder)
        # The render time and the page, keyed by whether it links to the logs.
        self._made: dict[bool, tuple[float, Html]] = {}
        self._logs = [f"{role}-{ordinal}" for role, ordinal in replicas(launch.spec)][:MAX_LOGS]

    @property
    def pages(self) -> Mapping[str, Page]:
        """Return the pages by path, for `http_pages.serve`."""
        private: dict[str, Page] = {self._private: partial(self._page, logs=True)} if self._private else {}
        return {"/": partial(self._page, logs=False), **private}

    def log(self, path: str) -> bytes | None:
        """Return the tail of a process's log, the answer to `last_page.PATH`, or None for any other path."""
        if path in (f"/{last_page.PATH}", f"{self._private}{last_page.PATH}"):
            if self._folder is not None and self._private and path.startswith(self._private):
                with suppress(OSError):
                    (self._folder / last_page.WATCHED).touch(0o600)
            return b""
        name = path.removeprefix(f"{self._private}log/")
        if not self._private or self._folder is None or name == path or name not in self._logs:
            return None
        try:
            return printable_lines(bounded_reading.end(self._folder, f"logs/{name}.log"), LOG_LINES).encode()
        except SpecError as error:
            return str(error).encode()

    def _page(self, logs: bool) -> Html:
        rendered_at, page = self._made.get(logs, (0.0, None))
        if page is None or time.monotonic() - rendered_at > FRESH_SECONDS:
            page = self._make(logs)
            self._made[logs] = time.monotonic(), page
        return page

    def _make(self, logs: bool) -> Html:
        from paceline.diagnosis.reports import live, rendering  # Imported late: most trainings are never watched.

        status = status_answer.read(self._status().to_json(), "this training")
        code = CodeProfile.model_validate(self._code()).views
        story = self._story(status)
        if self._stored_losses is None:
            self._stored_losses = self._read_losses(story)
        own = replace(self._history().losses(), has_own_steps=status.has_own_steps)
        losses = loss_curves.joined(self._stored_losses, self._earlier(), own)
        if story and (start := story.ledger.latest) and start.repeated_steps and not losses.restarts:
            # In a cluster, only the ledger knows of the earlier attempts.
            losses = replace(losses, repeated=((start.first_step, start.first_step + start.repeated_steps),))
        with self._history().drawn() as drawn:
            names = self._logs if logs else ()
            run_id = run_ids.short(self._launch.uid or "")
            page = live.page(self._spec, status, drawn, names, code, losses=losses, story=story, run_id=run_id)
        return Html(page, rendering.policy())

    def _story(self, status: Status) -> Story | None:
        """Return the story of the whole training, or None if its events have not been published."""
        events = published_events.read(self._launch)
        if events is None or not events.attempts:
            return None
        own = [self._timeline.timeline(status.has_own_steps)] if self._timeline else []
        # The processes of a local run do not know their attempt's number.
        timelines = [replace(each, attempt=events.attempts[-1].number) for each in own]
        with suppress(SpecError):
            timelines += run_story.archived_timelines(self._folder, events) if self._folder else ()
        return tell(status.training, events, timelines)

    def _read_losses(self, story: Story | None) -> LossCurves:
        """Return the losses that the run folder had before this process started."""
        if self._folder is None:
            return LossCurves()
        try:
            attempts = list(
                steps_csv.archived_losses(self._folder, lambda number: not story or story.has_own_steps(number))
            )
            if self._is_replacement:  # It appends to the step log of the lost coordinator.
                attempts.append(steps_csv.read_losses(self._folder, until=self._started))
        except SpecError:  # The page still shows this attempt, and `paceline report` names the file.
            return LossCurves()
        return loss_curves.joined(*attempts)


def _private_path(folder: Path | None) -> str:
    """Return the private page's path as `paceline run` recorded it, or an empty string."""
    try:
        endpoints = bounded_reading.json_object(folder, ENDPOINTS) if folder else None
    except SpecError:
        return ""
    path = urlsplit(str((endpoints or {}).get("watch"))).path
    return path if OWN_PATH.fullmatch(path) else ""
