"""Classify the end of a process from what was seen of it: an exception, a failure record, or the end of its log.

`paceline observe`, both launchers and the operator build the input of `explain` here, so that they agree. torch has few
exception types of its own, so the table matches the errors' texts. The probe imports this module, so it needs only the
standard library.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from paceline_core.failures.states import DeviceMemory, ProcessEnd
from paceline_core.text_length import TEXT_LENGTH

HOST = "host"
DEVICE = "device"
HUNG = "WorkerHung"  # The kind of a worker that Paceline has ended because another hangs, or it hangs itself.
PYTHON_FAILED = (1, 2)  # The exit codes after an exception, and for a missing script.
SIGNALLED = 128
SEARCHED = 5000  # Characters of an error's text.
ABORTED = (-signal.SIGABRT, SIGNALLED + signal.SIGABRT)  # As a parent sees it, and as a shell or a container does.
# The variables that Paceline advises, with a pattern for an environment in which each is already set.
BLOCKING = "CUDA_LAUNCH_BLOCKING=1"
DEBUG = "TORCH_DISTRIBUTED_DEBUG=INFO"  # With DETAIL, DDP's constructor crashes on gloo in torch 2.16.
EXPANDABLE = "PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True"
SETTINGS = {
    BLOCKING: "CUDA_LAUNCH_BLOCKING=1",
    DEBUG: "TORCH_DISTRIBUTED_DEBUG=(INFO|DETAIL)",
    EXPANDABLE: "PYTORCH_(CUDA_|HIP_)?ALLOC_CONF=.*expandable_segments: *True",
}
# A script's own error may quote any words, from its data or from a server's reply. So an accelerator's error must have
# a type that torch, CUDA or NCCL raises, or none, as in an abort. A hardware fault must also begin like one of theirs.
DEVICE_TYPES = r"\A(\w+\.)*(\w*(Runtime|Accelerator|DistBackend|ProcessRaised|CUDA|NCCL|NVML)\w*)?:"
DEVICE_WORDING = (
    r"\A:|\A(\w+\.)*\w*(Accelerator|DistBackend|CUDA|NCCL|NVML)\w*:|(\A|\n)([\w.]*Error: ){1,2}\s*"
    r"(\[(PG|Rank)\b|CUDA|HIP|NCCL|NVML|cuDNN|Triton Error|Unexpected error from cuda)"
)


class Origin(Enum):
    """The likely source of an accelerator's error."""

    HARDWARE = auto()
    USUALLY_A_BUG = auto()
    UNCLEAR = auto()


@dataclass(frozen=True)
class Symptom:
    """A known kind of error in `SYMPTOMS`. It applies if all patterns match `TYPE: TEXT`, ignoring case."""

    name: str
    patterns: tuple[str, ...]
    meaning: str = ""  # A clause for an explanation that cannot quote the error.
    lacked: str = ""  # The memory that the process has run out of.
    is_victim: bool = False
    origin: Origin | None = None  # None if it is no error of an accelerator.
    helps: tuple[str, str] | None = None  # One of `SETTINGS`, and what it does for this error.

    def matches(self, text: str) -> bool:
        """Return True if an error's type and text show this symptom."""
        patterns = (*self.patterns, *([] if self.lacked or self.origin is None else [DEVICE_TYPES]))
        patterns += (DEVICE_WORDING,) if self.origin is Origin.HARDWARE else ()
        return bool(self.patterns) and all(re.search(pattern, text, re.IGNORECASE) for pattern in patterns)


OF_COLLECTIVES = "gloo|nccl|pair closure|direct sum"  # Some of gloo's errors do not name the library.
LOADER = r"DataLoader worker \(pid"
LOST_PEER = Symptom(
    "lost_peer",
    (
        OF_COLLECTIVES,
        "connection (closed by peer|reset by peer|abort)|broken pipe|no route to host|network is unreachable"
        "|remote process exited|aborted",
    ),
    is_victim=True,
)
TIMED_OUT = Symptom("timed_out", (OF_COLLECTIVES, "timed out|timing out|timeout"), is_victim=True)
MISSED_PEER = Symptom("missed_peer", (r"\A(\w+\.)*Dist(Store|Network)Error|monitoredBarrier",), is_victim=True)
# DDP refuses a model without parameters, so such a count is from a buffer that the collective has never filled.
UNFINISHED_COMPARISON = Symptom(
    "unfinished_comparison",
    (r"DDP expects same model across all ranks.* inconsistent (0|-\d+) params",),
    "DDP's comparison of the ranks' models did not complete, after a timeout or a failure of the backend",
    is_victim=True,
)
LOADER_KILLED = Symptom(
    "loader_killed", (LOADER, "is killed by signal: Killed"), "a process of its DataLoader was killed"
)
LOADER_CRASHED = Symptom(
    "loader_crashed", (f"{LOADER}.*(is killed by signal|exited unexpectedly)",), "a process of its DataLoader crashed"
)
# The end that reports this is as often the healthy one, and a peer that has died causes it too. The status is 12,
# IBV_WC_RETRY_EXC_ERR, in the wordings of several releases of NCCL's src/transport/net_ib.cc.
FAILED_TRANSFER = r"Got completion from peer ([\w.:%-]{1,100})<\d+> with (?:error |status=|status=\w+\()12\b"
BROKEN_LINK = Symptom("broken_link", (FAILED_TRANSFER,), is_victim=True)
# The wordings are those of gloo, NCCL's watchdog and the store.
SHORT_TIMEOUT = Symptom(
    "short_timeout",
    (
        r"(timed out waiting|time(d )?out after) \d{1,3} ?ms\b|Timeout\(ms\)=\d{1,3}\b",
        f"{OF_COLLECTIVES}|Dist\\w+Error",
    ),
    "its timeout is under a second, which healthy workers exceed too; raise the timeout of the process group",
    is_victim=True,
)
# gloo aborts the worker that has received more than it expected, which may be the correct one.
DIFFERENT_SIZES = Symptom(
    "different_sizes",
    (r"EnforceNotMet|enforce fail", r"op\.preamble\.length <= op\.nbytes|distributed collective mismatch"),
    "gloo received data of another size than it expected, so the workers' collectives or their tensors differ",
)
# NCCL calls this "invalid usage", and gives the cause only in the last line, which a quote of the error may lack.
SAME_GPU = Symptom(
    "same_gpu",
    ("Duplicate GPU detected|Multiple Ranks are using the same GPU",),  # The wordings of NCCL 2.28 and 2.32.
    "two ranks use the same GPU; start at most one for each GPU, and select it by LOCAL_RANK",
)
# These errors do not show that the worker which has them is at fault.
OF_ANY_WORKER = (BROKEN_LINK.name, SHORT_TIMEOUT.name, DIFFERENT_SIZES.name)
# The wordings are those of cudaGetErrorString and nvmlErrorString, which torch and NCCL quote, and of ROCm.
DEVICE_ERRORS = (
    Symptom(
        "ecc_error",
        ("uncorrectable ECC error",),
        "its GPU has reported an uncorrectable ECC error",
        origin=Origin.HARDWARE,
    ),
    Symptom(
        "nvlink_error",
        ("uncorrectable NVLink error",),
        "its GPU has reported an uncorrectable NVLink error",
        origin=Origin.HARDWARE,
    ),
    Symptom("lost_device", ("GPU is lost|fallen off the bus",), "its GPU is lost", origin=Origin.HARDWARE),
    Symptom(
        "system_not_ready",
        ("system not yet initialized",),  # CUDA's error 802.
        "its GPUs are not initialized, usually because the node's Fabric Manager has failed",
        origin=Origin.HARDWARE,
    ),
    Symptom(
        "peer_memory",
        ("Invalid access of peer GPU memory over nvlink",),
        "its GPU has failed to access the memory of another over NVLink",
        origin=Origin.HARDWARE,
    ),
    Symptom(
        "unavailable_device",
        (r"CUDA-capable device(\(s\) is/|s )are busy or unavailable",),
        "its GPU is busy or unavailable",
        origin=Origin.UNCLEAR,
    ),
    Symptom("device_exception", ("HW Exception by GPU",), "its GPU has hung or faulted", origin=Origin.UNCLEAR),
    Symptom(
        "device_assertion",
        ("device-side assert triggered",),
        "a kernel's assertion failed, usually for an index out of range",
        origin=Origin.USUALLY_A_BUG,
        helps=(BLOCKING, "shows its true line"),
    ),
    Symptom(
        "illegal_access",
        ("an illegal memory access was encountered|(CUDA|HIP) error: misaligned address|Memory access fault by GPU",),
        "a kernel made an illegal memory access, which is usually a bug",
        origin=Origin.USUALLY_A_BUG,
        helps=(BLOCKING, "shows its true line"),
    ),
)
OTHER_DEVICE_ERROR = Symptom(
    "broken_device",
    (
        "AcceleratorError|(CUDA|HIP)( driver| unknown| runtime)? (error|failure)|CUDA driver initialization failed"
        "|UnhandledCudaError|CU(BLAS|DNN)_STATUS_|ECC error|No (CUDA|HIP) GPUs",
    ),
    "CUDA or one of its libraries has reported an error",
    origin=Origin.UNCLEAR,
)
# The first row that matches decides.
SYMPTOMS = (
    Symptom(
        "device_memory",
        (r"\A(\w+\.)*OutOfMemoryError|(CUDA|HIP|XPU|MPS).{0,40}out of memory|CU(BLAS|DNN)_STATUS_ALLOC_FAILED",),
        lacked=DEVICE,
        origin=Origin.USUALLY_A_BUG,
    ),
    Symptom("host_memory", (r"\A[\w.]*MemoryError|can't allocate memory",), lacked=HOST),
    LOADER_KILLED,
    Symptom(
        "shared_memory",
        ("unable to allocate shared memory",),
        "its DataLoader has run out of shared memory; enlarge /dev/shm, or use fewer loader processes",
    ),
    Symptom(
        "bus_error",
        (f"{LOADER}.*Bus error|out of shared memory",),
        "a process of its DataLoader got a bus error, from full shared memory or an unreadable memory-mapped file; "
        "if /dev/shm fills up, enlarge it",
    ),
    LOADER_CRASHED,
    Symptom(
        "port_in_use",
        ("EADDRINUSE|address already in use",),
        "its port is in use, perhaps by another job; choose another, as with --master-port",
    ),
    SAME_GPU,
    Symptom("no_such_gpu", ("invalid device ordinal",), "it has selected a GPU that it cannot see"),
    *DEVICE_ERRORS,
    Symptom(
        "unused_outputs",
        (
            "Expected to have finished reduction in the prior iteration",
            "Since `find_unused_parameters=True` is enabled",
        ),
        "DDP got no gradient for some parameters in the previous step, although find_unused_parameters is set; look "
        "for an output that is not part of the loss, or a skipped backward pass",
    ),
    Symptom(
        "unused_parameters",
        ("Expected to have finished reduction in the prior iteration",),
        "DDP got no gradient for some parameters in the previous step; if the model skips them on purpose, set "
        "find_unused_parameters=True",
        helps=(DEBUG, "names them"),
    ),
    Symptom(
        "reduced_twice",
        ("Expected to mark a variable ready only once",),
        "DDP got a parameter's gradient twice, as from reentrant activation checkpoints, a second backward pass, or a "
        "use outside the model's forward",
        helps=(DEBUG, "names the parameter"),
    ),
    UNFINISHED_COMPARISON,
    Symptom(
        "different_models",
        ("DDP expects same model across all ranks|in this process with sizes .* appears not to match",),
        "the ranks have given DDP models with different parameters",
    ),
    BROKEN_LINK,
    DIFFERENT_SIZES,
    SHORT_TIMEOUT,
    LOST_PEER,
    TIMED_OUT,
    MISSED_PEER,
    OTHER_DEVICE_ERROR,
)
BY_NAME = {symptom.name: symptom for symptom in SYMPTOMS}
UNITS = {"bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
SIZE = rf"(\d{{1,9}}(?:\.\d+)?) ({'|'.join(UNITS)})"
SIZES = (
    f"Tried to allocate {SIZE}",
    f"{SIZE} is allocated by PyTorch",
    f"{SIZE} is reserved by PyTorch but unallocated",
)
CAPACITY = (f"total capaci?ty of {SIZE}", f"of which {SIZE} is free")  # torch 2.1 misspells it.
RANK_PREFIX = re.compile(r"^(?:\[rank\d+\]: )+", re.MULTILINE)  # torch.distributed adds it to a traceback's lines.
# The first line after a traceback's frames, which are indented.
AFTER_FRAMES = re.compile(r'^  File ".*\n(?: .*\n)*([A-Za-z_][\w.<>]*(?::.*)?)$', re.MULTILINE)
# An error's line in a log that has lost the frames, or Python's report of a script that it cannot open.
ERROR_LINE = re.compile(r"^((?:[\w.]*(?:Error|Exception)\b|\S*python[\d.]*: can't open).*)", re.MULTILINE)
# C++ prints this before it aborts for an uncaught exception, as in NCCL's watchdog thread.
UNCAUGHT = "what():"
NAMED_RANK = re.compile(r"\s*\[(?:PG (?:ID )?0 [^\]]*)?Rank (\d{1,6})\]")  # Other groups count their own ranks.
# From torch 2.16 on, NCCL's default backend logs this instead. The cause is often only in NCCL's own warning.
ABORTING = re.compile(r"^(?:\[rank(\d{1,6})\]:)?.*Aborting process on rank (\d{1,6}) due to (.*)", re.MULTILINE)
# ROCm's runtime prints this and aborts. Its "node" is a GPU, and not the rank.
ROCM_FAULT = re.compile(r"(?:HW Exception|Memory access fault) by GPU node-\d+")
NCCL_WARNING = re.compile(r"NCCL WARN .*")
TORCHRUN_REPORT = re.compile(r"^.*failed \(exitcode: -?\d+\) local_rank", re.MULTILINE)
OF_LAUNCHERS = re.compile(r"[WEI]\d{4} [\d:.]+ \d+ \S*torch/distributed/|paceline[: ]|\*{20}|Setting OMP_NUM_THREADS")
LAST_LINES = 3
PYTHON_DUMP = "Fatal Python error"  # faulthandler's dump follows, whose word "Aborted" would look like a lost peer.


def of_error(code: int | None, kind: str, text: str) -> ProcessEnd:
    """Classify an exception by its type name and text, and return the `ProcessEnd` of the process that it ended."""
    seen = f"{kind}: {text[:SEARCHED]}"
    end = ProcessEnd(code, kind.rpartition(".")[2][:TEXT_LENGTH])
    symptom = next((each for each in SYMPTOMS if each.matches(seen)), None)
    if symptom is None:
        return end
    return replace(
        end,
        is_victim=symptom.is_victim,
        lacked=symptom.lacked,
        lost_loader=symptom is LOADER_KILLED,
        symptom=symptom.name,
        device_memory=_device_memory(seen) if symptom.lacked == DEVICE else None,
        peer=match[1] if symptom is BROKEN_LINK and (match := re.search(FAILED_TRANSFER, seen)) else "",
    )


def settings_in(environment: Mapping[str, str]) -> str:
    """Return those of `SETTINGS` that an environment already has, separated by spaces."""
    variables = [f"{name}={value}" for name, value in environment.items()]
    return " ".join(each for each, pattern in SETTINGS.items() if any(re.match(pattern, text) for text in variables))


def of_aborts(output: str) -> dict[int | None, ProcessEnd]:
    """Parse the uncaught C++ exceptions and GPU faults in a job's output, and return a `ProcessEnd` for each rank.

    The key is None for an error that names no rank.

    A lost peer or an ordinary timeout is left out, because that is what any abort is taken for.
    """
    ends: dict[int | None, ProcessEnd] = {}
    for rank, text in _abort_messages(output):
        end = of_error(ABORTED[0], "", text)
        ends.pop(rank, None)  # The newest comes last.
        if end.symptom in OF_ANY_WORKER or (end.symptom and not end.is_victim):
            ends[rank] = replace(end, is_victim=False)
    return ends


def _abort_messages(output: str) -> Iterator[tuple[int | None, str]]:
    """Yield the rank, if it is named, and the text of each error with which a process has aborted."""
    for text in output.split(UNCAUGHT)[1:]:
        yield int(named[1]) if (named := NAMED_RANK.match(text)) else None, text.partition(PYTHON_DUMP)[0]
    start = 0
    for match in ABORTING.finditer(output):
        warnings = NCCL_WARNING.findall(output, max(start, match.start() - SEARCHED), match.start())
        start = match.end()
        yield int(match[1] or match[2]), "\n".join([f"NCCL: {match[3]}", *reversed(warnings)])
    yield from ((None, text) for text in ROCM_FAULT.findall(output))


def fields_of(end: ProcessEnd) -> dict[str, str]:
    """Return the fields that store a symptom in a failure record, whose message alone may not reveal it."""
    optional = {"peer": end.peer, "gpu": end.gpu, "settings": end.settings}
    return {"symptom": end.symptom} | {name: text for name, text in optional.items() if text}


def of_record(code: int | None, record: Mapping[str, object], output: str = "") -> ProcessEnd:
    """Build a `ProcessEnd` from a process's failure record or, if the record is empty, from its output.

    The record is not trusted.
    """

    def field(name: str) -> str:
        return "".join(filter(str.isprintable, str(record.get(name) or "")[:TEXT_LENGTH]))

    if kind := field("kind"):
        end = of_error(code, kind, str(record.get("message", "")))
        is_victim = bool(record.get("victim")) or kind == HUNG
    elif code in ABORTED and (aborts := of_aborts(output)):
        end = replace(aborts.popitem()[1], code=code)
        is_victim = False
    else:
        printed, _, text = printed_error(code, output).partition(":")
        end = ProcessEnd(code) if " " in printed or not printed else of_error(code, printed, text)
        is_victim = False  # Without a record, it has failed before it had any peer.
    return replace(
        end,
        error=field("error") or end.error,  # A command's record has the error of its rank.
        line=field("line"),
        is_victim=is_victim,
        lacked=field("lacked") or end.lacked,  # The process has also seen the error's cause.
        untested_torch=field("untested_torch"),
        symptom=field("symptom") if "symptom" in record else end.symptom,
        peer=field("peer") or end.peer,
        gpu=field("gpu"),
        settings=field("settings"),
    )


def printed_error(code: int | None, output: str) -> str:
    """Return the output from the last Python error onward, starting at the exception's type.

    Return "" if there is none, or if the exit code shows that the error did not end the process.
    """
    if code is None or not (code in PYTHON_FAILED or code > SIGNALLED):
        return ""  # The exception was caught, or came from a child process.
    text = RANK_PREFIX.sub("", output)
    found = list(AFTER_FRAMES.finditer(text)) or list(ERROR_LINE.finditer(text))
    return text[found[-1].start(1) :].strip() if found else ""


def first_line(error: str) -> str:
    """Return the type and the first line of a printed error, whose text may begin with a line break."""
    lines = [line.strip() for line in error.splitlines() if line.strip()] or [""]
    return " ".join(lines[:2]) if lines[0].endswith(":") else lines[0]


def error_lines(code: int | None, output: str, count: int) -> list[str]:
    """Return the line of the Python error that ended a process, or else the last `count` lines of its output."""
    if error := printed_error(code, output):
        return [first_line(error)]
    return [line.strip() for line in output.splitlines() if line.strip()][-count:]


def last_output(code: int | None, output: str) -> str:
    """Return the last lines of a process that has exited with a code but without an exception, as one line, or "".

    torchrun's own report of the failure is left out, because it only repeats the code.
    """
    if code is None or not 0 < code <= SIGNALLED:
        return ""
    reports = list(TORCHRUN_REPORT.finditer(output))
    own = output[: reports[-1].start()] if reports else output
    lines = (line.rstrip("\r").rpartition("\r")[2].strip() for line in own[-SEARCHED:].split("\n"))
    last = [line for line in lines if line and not OF_LAUNCHERS.match(line)][-LAST_LINES:]
    return " | ".join(last)


def has_lost_loader(text: str) -> bool:
    """Return True if an error says that a process of a DataLoader has died, for whatever reason."""
    return LOADER_CRASHED.matches(text)


def origin(end: ProcessEnd) -> Origin | None:
    """Return the likely origin of the accelerator error that ended a process, or None if there was no such error."""
    return BY_NAME[end.symptom].origin if end.symptom in BY_NAME else None


def is_unexplained_abort(end: ProcessEnd) -> bool:
    """Return True if the process was aborted (SIGABRT) without an error that points to itself.

    NCCL's watchdog aborts a worker like this when it has waited too long for others.
    """
    return end.code in ABORTED and not end.error and end.symptom in ("", *OF_ANY_WORKER)


def meaning(end: ProcessEnd) -> str:
    """Return the explanation of the symptom in `end`, or "" if there is none or this release does not know it."""
    if (symptom := BY_NAME.get(end.symptom)) is None:
        return ""
    if symptom.helps is None or symptom.helps[0] in end.settings:
        return symptom.meaning
    return f"{symptom.meaning}; {' '.join(symptom.helps)}"


def _device_memory(text: str) -> DeviceMemory | None:
    """Parse the memory sizes in torch's GPU out-of-memory message, or return None if they are missing."""
    sizes = _sizes(SIZES, text)
    if not sizes:
        return None
    asked, in_use, unused = sizes
    return DeviceMemory(asked, in_use, in_use + unused, *_sizes(CAPACITY, text))


def _sizes(patterns: tuple[str, ...], text: str) -> list[int]:
    """Return the size in bytes that each pattern finds in `text`, or an empty list unless all patterns match."""
    matches = [match for pattern in patterns if (match := re.search(pattern, text))]
    return [round(float(match[1]) * UNITS[match[2]]) for match in matches] if len(matches) == len(patterns) else []
