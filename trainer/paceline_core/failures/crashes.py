"""Describe why one process has failed. Each sentence of the description has a condition on the evidence."""

from dataclasses import dataclass

from paceline_core import statements
from paceline_core.diagnosis import memory
from paceline_core.diagnosis.memory import MemoryStatus
from paceline_core.failures import symptoms
from paceline_core.failures.states import DeviceMemory, FailureCause, ProcessEnd
from paceline_core.statements import Statement

WIDESPREAD = "most nodes have this error at once, so suspect the software or the driver instead of their hardware"
KILLED = (-9, 137)  # SIGKILL, as a parent sees it, and as a shell or a container does.
FRAGMENTED_SHARE = 0.1  # Of the reserve. A GPU that is simply full has a few unused pieces too.
FOREIGN_SHARE = 0.25  # Of a GPU's memory,
FOREIGN_BYTES = 2 << 30  # and more than the process's own context and NCCL's buffers take.


@dataclass(frozen=True)
class Crash:
    """The evidence about one failed process. `step` is the last one that it has finished."""

    end: ProcessEnd
    status: MemoryStatus | None = None
    step: int | None = None
    is_widespread: bool = False  # Most nodes have the same error.

    @property
    def is_killed(self) -> bool:
        """Return True if SIGKILL is known to have ended the process, or one of its DataLoader's processes."""
        return self.end.lost_loader or (self.end.code in KILLED and not self.end.error)

    @property
    def may_be_killed(self) -> bool:
        """Return True if it is killed, or if it or one of its DataLoader's processes has ended in an unknown way."""
        return self.is_killed or self.end.code is None or self.end.symptom == symptoms.LOADER_CRASHED.name

    @property
    def is_hardware(self) -> bool:
        """Return True if the process's error is one that broken hardware causes."""
        return symptoms.origin(self.end) is symptoms.Origin.HARDWARE

    @property
    def gpu(self) -> str:
        """Return the phrase that names the process's GPU in a message, starting with " of", or "" if it is unknown."""
        return f" of {self.end.gpu}" if self.end.gpu else ""

    @property
    def growth(self) -> str:
        """Return a clause that describes how the process's memory use grew, or "" if no growth was measured.

        It is about GPU memory after a GPU out-of-memory error, and otherwise about host memory.
        """
        return memory.past_growth(self.status, self.end.lacked == symptoms.DEVICE) if self.status else ""

    @property
    def was_level(self) -> bool:
        """Return True if the process's memory use was measured and had not grown.

        It is GPU memory after a GPU out-of-memory error, and otherwise host memory.
        """
        if self.status is None:
            return False
        return self.status.is_device_level if self.end.lacked == symptoms.DEVICE else self.status.is_level

    @property
    def sizes(self) -> DeviceMemory:
        """Return the sizes in the allocator's error, or zeros."""
        return self.end.device_memory or DeviceMemory(0, 0, 0)

    @property
    def allocation(self) -> str:
        """Return a clause that describes the failed GPU allocation: its size, and the memory in use and reserved."""
        asked, in_use, reserved = map(_size, self.sizes[:3])
        return f"it asked for {asked} of GPU memory, with {in_use} in use and {reserved} reserved"

    @property
    def foreign(self) -> str:
        """Return the formatted size of the GPU memory in use outside torch's allocator, or "" if it is small."""
        sizes = self.sizes
        foreign = sizes.capacity - sizes.free - sizes.reserved
        return _size(foreign) if foreign >= max(FOREIGN_BYTES, FOREIGN_SHARE * sizes.capacity) else ""

    @property
    def is_fragmented(self) -> bool:
        """Return True if torch has reserved much GPU memory that it does not use, enough for the failed allocation."""
        sizes = self.sizes
        return sizes.reserved - sizes.in_use >= max(1, sizes.asked, FRAGMENTED_SHARE * sizes.reserved)


# The first that holds is the cause.
CAUSES: tuple[Statement[Crash], ...] = (
    Statement(FailureCause.OUT_OF_MEMORY, lambda crash: crash.end.lacked or (crash.is_killed and crash.growth)),
    Statement(FailureCause.EXCEPTION, lambda crash: crash.end.error),
    Statement(FailureCause.EXIT, lambda crash: 0 < (crash.end.code or 0) <= symptoms.SIGNALLED),
    Statement(FailureCause.SIGNAL, lambda crash: crash.end.code),
)
SENDERS = "SIGKILL comes from the kernel when memory runs out, or from a scheduler or a user, and dmesg shows which"
# The first that holds follows the description of the end.
DETAILS: tuple[Statement[Crash], ...] = (
    Statement(WIDESPREAD, lambda crash: crash.is_hardware and crash.is_widespread),
    Statement("this indicates a hardware fault{0.gpu}", lambda crash: crash.is_hardware),
    Statement(
        "nvidia-smi shows whether another process holds the GPU",
        lambda crash: crash.end.symptom == "unavailable_device",
    ),
    Statement(
        "this one request is larger than the whole GPU, so check the shapes of the tensors in that line",
        lambda crash: crash.sizes.asked > crash.sizes.capacity > 0,
    ),
    Statement(
        "{0.foreign} more are used outside its allocator; nvidia-smi shows whether other ranks or jobs use this GPU",
        lambda crash: crash.foreign,
    ),
    Statement("{0.growth}", lambda crash: crash.growth and (crash.end.lacked or crash.may_be_killed)),
    Statement(
        f"the reserve is fragmented; set {symptoms.EXPANDABLE}",
        lambda crash: crash.is_fragmented and symptoms.EXPANDABLE not in crash.end.settings,
    ),
    Statement(
        "no step has fit yet; if it also fails with a smaller batch, shard the model and the optimizer's state",
        lambda crash: crash.end.device_memory and crash.step == 0,
    ),
    Statement(
        "its memory use was level until its last report; ask for more memory, or find what it allocated after that",
        lambda crash: crash.end.lacked and crash.was_level,
    ),
    Statement(
        "the steps before it fit, so look for a larger input, for code that runs for the first time, or for tensors "
        "that are kept from earlier steps",
        lambda crash: crash.end.device_memory and crash.step,
    ),
    Statement(
        "it is not known whether its memory use grew steadily or had a single peak", lambda crash: crash.end.lacked
    ),
    Statement(
        f"{SENDERS}; its memory use was level until its last report, so ask for more memory only if it was the kernel",
        lambda crash: crash.is_killed and crash.was_level,
    ),
    Statement(SENDERS, lambda crash: crash.is_killed and crash.status),
    Statement(
        "its last output may say why; gloo and NCCL also abort a healthy worker if collectives differ or time out",
        lambda crash: symptoms.is_unexplained_abort(crash.end) and not crash.end.symptom,
    ),
)


def details(crash: Crash) -> str:
    """Return the details and advice to append to the description of a crash, or "" if there are none."""
    allocation = crash.allocation if crash.end.device_memory else ""
    return "; ".join(filter(None, (allocation, statements.first(DETAILS, crash))))


def _size(count: int) -> str:
    return f"{count / (1 << 30):,.2f} GiB" if count >= 1 << 30 else f"{count / (1 << 20):,.1f} MiB"
