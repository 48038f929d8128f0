"""The messages on a pod's `ranks` connection to the coordinator."""

from typing import Annotated

from msgspec import Meta

from paceline.base.transport.messages import Message
from paceline.diagnosis.observe.ends import CommandEnd
from paceline.diagnosis.observe.start_files import StartRecord
from paceline.launch.ranks.pod_logs import RankRecord
from paceline_core.bounds import Count
from paceline_core.failures.states import Explanation

MAX_STARTING = 64  # Processes of one pod.


class RanksMessage(Message, frozen=True):
    """The payload of REPORT: a record, why the pod has none, or its starting processes. LEAVE has only `end`."""

    measured: RankRecord | None = None
    problem: str = ""
    starting: Annotated[tuple[StartRecord, ...], Meta(max_length=MAX_STARTING)] | None = None
    end: CommandEnd | None = None
    # Only a message with one of these gets a reply.
    wants_verdict: bool = False
    wants_file: str = ""  # The name of a file that the pod stores in the training's record.


class RecordFile(Message, frozen=True):
    """The coordinator's reply to `wants_file`: the text of a file of the training's record, or "" if it has none."""

    text: str = ""


class JobVerdict(Message, frozen=True):
    """The coordinator's reply to a pod: why the job has failed, if that is known, and whether it hangs."""

    explanation: Explanation | None = None
    has_hung: bool = False  # The stall timeout has passed, so the pod must end its command.
    first_step: Count | None = None  # The step from which the script has continued, once that is judged.
