"""Note each rank's last collective in a local file, which its observer reads when the command has failed."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING

from paceline.base.files.overwritten_line import OverwrittenLine
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.records.encoding import json_line
from paceline_core.backports import dataclass
from paceline_core.diagnosis.evidence import CollectiveCall

if TYPE_CHECKING:
    from paceline.diagnosis._torch.collective_calls import Site

ROOM = 400  # Bytes.
MAX_SITES = 1000


@dataclass(frozen=True, slots=True)
class NotedCollective:
    """A line of the file. The call's number and step come last, because only they differ between repetitions."""

    rank: int
    restart: str  # torchrun's count of restarts, which all share the file.
    call: CollectiveCall
    number: int = 0
    step: int = 0

    def last_call(self) -> CollectiveCall:
        """Return the call with its number and step."""
        return replace(self.call, number=self.number, step=self.step, is_last=True)


class CollectiveNote:
    """One process's line in the file. A forked process gets a line of its own."""

    def __init__(self, settings: Settings) -> None:
        self._path = settings.collective_notes
        self._process = 0
        self._line: OverwrittenLine | None = None
        self._starts: dict[Site, bytes] = {}  # Of the line, without its closing brace.

    def set(self, site: Site, number: int, step: int) -> None:
        """Record a collective that is about to begin."""
        if self._process != os.getpid():
            self._process, self._line, self._starts = os.getpid(), None, {}
        if not (start := self._starts.get(site) or self._encode(site)):
            return
        text = b'%s,"number":%d,"step":%d}' % (start, number, step)
        if self._line is None:
            self._line = OverwrittenLine(self._path, text, ROOM)
        else:
            self._line.set(text)

    def _encode(self, site: Site) -> bytes:
        import torch.distributed as dist  # The observer, which reads the file, runs without torch.

        if not (self._path and dist.is_initialized()):
            return b""
        if len(self._starts) >= MAX_SITES:
            self._starts.clear()
        operation, shape, line, group_size = site
        call = CollectiveCall(operation, shape, line, group_size=group_size)
        noted = NotedCollective(dist.get_rank(), os.environ.get("TORCHELASTIC_RESTART_COUNT", ""), call)
        self._starts[site] = json_line(noted).rstrip()[:-1]
        return self._starts[site]
