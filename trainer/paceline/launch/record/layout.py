"""The format of a record in storage.

    NAME/record/latest                                    the UID of the newest training with this name
    NAME/record/UID.ATTEMPT.POD.START.json                a witness's `StoredSummary`, for `paceline list`
    NAME/record/UID/ATTEMPT/POD/START.GROUP/NUMBER-LINES-TIME.gz     a piece
    NAME/record/UID/ATTEMPT/POD/START.details/NUMBER.tar.gz          the control server's status and recent steps
    NAME/record/UID/ATTEMPT/ends/POD.START.OUTCOME                   the end of the pod's processes, as a `PodRecord`
    NAME/record/UID/caches/                               the compiler caches; see `cache_pieces.py`

One pod in one attempt is a *writer*, and START is its start in milliseconds. No two writers share a file, and only
`latest` and a writer's own summary are ever rewritten. So a pod that was replaced, but still reaches the storage, can
do no harm. The summaries are beside the records' folders, so that one request lists both.

A writer numbers its pieces from 0, and puts each thousand into a folder, so that one request lists it. A piece's name
also has its number of log lines and the Unix time of its upload, which lets a reader choose pieces without opening
them.

A piece is text in several gzip members, so `zcat` reads it. Its first line is a `State` as JSON. *Blocks* follow: each
has a `BlockHeader` as JSON, and then log lines such as `2027-01-04T02:14:07.312Z worker-3 step 81`. A writer numbers
its lines, and a jump in those numbers is a gap. Readers ignore keys that they do not know.
"""

import re
from datetime import UTC, datetime
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from paceline.diagnosis.analysis import step_log
from paceline.diagnosis.reports import code_profile
from paceline.diagnosis.reports.sources.run_folders import STATUS
from paceline_core.bounds import Count
from paceline_core.diagnosis import evidence
from paceline_core.story.description import Description
from paceline_core.story.events import Events
from paceline_core.story.summary import RunSummary
from paceline_core.story.timeline import Timeline

LATEST = "latest"
ENDS = "ends"
DETAILS_GROUP = "details"
DETAILS = (STATUS, code_profile.FILE, step_log.FILE, evidence.FILE)  # 0.5.0 reads only the first three.
GROUP_SIZE = 1000
MAX_TIMELINES = 20  # Of one attempt, which has another for each replacement of its coordinator.
PIECE_BYTES = 8 << 20  # The most that an object store takes in one request.
PIECE_TEXT_BYTES = 64 << 20  # The limit for a piece before compression.
# The outcomes of a writer's processes.
SUCCEEDED = "succeeded"
FAILED = "failed"
VICTIM = "victim"  # They failed because another pod had.
STOPPED = "stopped"

UID = re.compile(r"[0-9a-f-]{32,36}")
ATTEMPT = re.compile(r"[0-9]{1,9}")
POD = re.compile(r"[a-z]{1,20}-[0-9]{1,6}")
GROUP = re.compile(rf"([0-9]{{1,15}})\.([0-9]{{1,9}}|{DETAILS_GROUP})")
PIECE = re.compile(r"([0-9]{1,12})-([0-9]{1,12})-([0-9]{1,11})\.gz")
DETAILS_FILE = re.compile(r"[0-9]{8}\.tar\.gz")
END = re.compile(rf"({POD.pattern})\.([0-9]{{1,15}})\.({SUCCEEDED}|{FAILED}|{VICTIM}|{STOPPED})")
SUMMARY = re.compile(rf"({UID.pattern})\.({ATTEMPT.pattern})\.({POD.pattern})\.([0-9]{{1,15}})\.json")
TIME_LENGTH = len("2027-01-04T02:14:07.312Z")


class Writer(NamedTuple):
    """One pod in one attempt. Writers sort in the order of their attempts and starts."""

    attempt: int
    start: int  # Milliseconds since the epoch.
    pod: str

    def group(self, group: int | str) -> str:
        """Return the folder of one group of pieces, or of the details."""
        return f"{self.attempt}/{self.pod}/{self.start}.{group}"

    def piece(self, number: int, lines: int, time: float) -> str:
        """Return the path of a piece."""
        return f"{self.group(number // GROUP_SIZE)}/{number:08d}-{lines}-{int(time)}.gz"

    def details(self, number: int) -> str:
        """Return the path of one version of the details."""
        return f"{self.group(DETAILS_GROUP)}/{number:08d}.tar.gz"

    def summary(self, uid: str) -> str:
        """Return the name of its summary, which is in the parent of the record's folder."""
        return f"{uid}.{self.attempt}.{self.pod}.{self.start}.json"

    def end(self, outcome: str) -> str:
        """Return the path of the file that says how its processes have ended."""
        return f"{self.attempt}/{ENDS}/{self.pod}.{self.start}.{outcome}"


class State(Struct, frozen=True, omit_defaults=True):
    """All that a writer knows when it uploads a piece, so that a reader needs only its last one."""

    node: str = ""
    has_logs: bool = True
    # Only witnesses have the rest.
    manifest: str = ""
    events: Events = Events()
    timelines: Annotated[tuple[Timeline, ...], Meta(max_length=MAX_TIMELINES)] = ()
    description: Description = Description()  # Releases up to 0.5.0 store none.


class StoredSummary(Struct, frozen=True):
    """A witness's summary of the training. It has succeeded once `pods` pods have, which no witness sees."""

    namespace: str
    pods: Count
    has_ended: bool  # The witness's own processes have.
    summary: RunSummary


class BlockHeader(Struct, frozen=True):
    """The line before a block's log lines."""

    first_line: Count  # The number of lines that the writer's processes had printed before this block.


def timestamp(time: float) -> bytes:
    """Format a Unix time for a log line. Such timestamps sort as their times do."""
    return datetime.fromtimestamp(time, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z").encode()
