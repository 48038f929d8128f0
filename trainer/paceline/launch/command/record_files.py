"""Fetch the coordinator's measurements into a worker's pod, whose entrypoint stores them in the training's record.

The coordinator of a command cannot store them itself. It runs Paceline's image as another user than the workers, and
has neither their volumes nor their credentials.
"""

import time
from contextlib import suppress
from pathlib import Path

from paceline.base.files import private_writing
from paceline.base.transport import control_link
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from paceline.diagnosis.reports.story import timeline_recorder
from paceline.launch.command.messages import RanksMessage, RecordFile
from paceline.launch.record import layout
from paceline_core.lifecycle.launch import ProcessSettings

TIMELINE_SECONDS = 4.0
DETAILS_SECONDS = 60.0


class RecordFiles:
    """The copies of the coordinator's files in `launch.report`. A pod without that folder fetches nothing."""

    def __init__(self, launch: ProcessSettings) -> None:
        self._launch = launch
        now = time.monotonic()
        self._periods = {timeline_recorder.FILE: TIMELINE_SECONDS} | dict.fromkeys(layout.DETAILS, DETAILS_SECONDS)
        self._due = {name: now + seconds for name, seconds in self._periods.items()}

    def fetch(self, channel: Channel, is_final: bool) -> None:
        """Fetch the files that are due, or all of them if the command has ended. Raises the channel's errors."""
        if self._launch.report is None:
            return
        for name, due in self._due.items():
            if is_final or time.monotonic() >= due:
                self._due[name] = time.monotonic() + self._periods[name]
                channel.send_json(control_link.header(self._launch, FrameKind.REPORT), RanksMessage(wants_file=name))
                if text := channel.message(channel.expect(FrameKind.VALUE), RecordFile).text:
                    with suppress(OSError):
                        private_writing.replace(Path(self._launch.report, name), text.encode())
