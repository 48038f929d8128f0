"""A crash or a hang is explained from the workers' last states, and its victims are never blamed."""

from dataclasses import replace

import pytest

from paceline_core.diagnosis.memory import Growth, MemoryStatus
from paceline_core.failures.explanation import explain
from paceline_core.failures.process import Process
from paceline_core.failures.states import Collective, Idle, ProcessEnd, Traffic

BACKWARD = Idle(300, True, "train.py:35", "backward")
BARRIER = Idle(300, True, "train.py:41", "barrier")
BUSY = Idle(300, False, "train.py:8")
ITEM = Idle(300, None, "train.py:37")  # On a device, reading a tensor may wait for a collective.
SILENT = Idle(300, is_silent=True)
RAISED = ProcessEnd(1, "KeyError", "train.py:12")
LOST = ProcessEnd(1, "RuntimeError", "train.py:35", "backward", is_victim=True)
STOPPED = ProcessEnd(-15, is_stopped=True)
ABORTED = ProcessEnd(-6)


def called(state, operation="all_reduce of 8", number=9, unfinished=("0",)):
    return replace(state, traffic=Traffic({"0": number}, unfinished, (Collective("0", number, operation),)))


def job(*states):
    """Return two workers for each node. A state is an Idle, an End, both, or None."""
    parts = [{type(part): part for part in (each if isinstance(each, tuple) else [each])} for each in states]
    return [
        Process(rank, f"node-{rank // 2}", 59, own.get(Idle), own.get(ProcessEnd)) for rank, own in enumerate(parts)
    ]


BEHIND = called(ITEM, number=8, unfinished=())
RECEIVES = called(Idle(300, True, "train.py:20", "recv"), number=8, unfinished=("",))
CASES = {
    "one raises": ([LOST, LOST, STOPPED, RAISED], "exception", [3]),
    "all raise": ([RAISED] * 3, "exception", [0, 1, 2]),
    "one raises while NCCL waits": ([(ITEM, ABORTED), RAISED], "exception", [1]),
    "a segmentation fault": ([LOST, ProcessEnd(-11), STOPPED], "signal", [1]),
    "an abort of its own": ([BACKWARD, ABORTED, STOPPED], "signal", [1]),
    "an exit code": ([LOST, ProcessEnd(3)], "exit", [1]),
    "one vanishes": ([LOST, ProcessEnd(), LOST], "signal", [1]),
    "the launcher may have stopped either": ([LOST, ProcessEnd(), ProcessEnd()], "unknown", []),
    "the network fails": ([LOST, replace(LOST, line="train.py:36"), LOST], "unknown", []),
    "the watchdog aborts a victim": ([(called(ITEM), ABORTED), (BEHIND, STOPPED)], "hang", [1]),
    "a victim times out": ([(BACKWARD, LOST), (BUSY, STOPPED)], "hang", [1]),
    "a node is silent": ([BACKWARD, BACKWARD, SILENT, SILENT], "hang", [2, 3]),
    "one is silent, and the others may wait": ([ITEM, SILENT, ITEM], "hang", [1]),
    "all are silent": ([SILENT, SILENT], "unknown", []),
    "two are behind": ([BEHIND, BEHIND, called(ITEM), called(ITEM)], "hang", [0, 1]),
    "one is behind because it waits for a third": ([called(BARRIER), RECEIVES, SILENT], "hang", [2]),
    "two receive from each other": ([RECEIVES, RECEIVES, called(BARRIER), called(BARRIER)], "mismatch", [0, 1]),
    "different calls": ([BACKWARD, BARRIER, BACKWARD], "mismatch", [1]),
    "no side has the majority": ([BACKWARD, BARRIER], "mismatch", []),
    "they may wait for an unmeasured one": ([BACKWARD, BARRIER, BACKWARD, None], "unknown", []),
    "different sizes": ([called(ITEM), called(ITEM), called(ITEM, "all_reduce of 9")], "mismatch", [2]),
    "a size aborts a victim": ([ABORTED, called(LOST, "all_reduce of 9"), called(LOST), called(LOST)], "mismatch", [1]),
    "hosts run ahead of one collective": ([called(ITEM), called(BACKWARD), called(ITEM)], "unknown", []),
    "one has too few batches": ([LOST, ProcessEnd(0), LOST], "exit", [1]),
    "one has too many": ([ProcessEnd(0), LOST, ProcessEnd(0)], "mismatch", [1]),
}


@pytest.mark.parametrize("case", CASES)
def test_cause_is_separated_from_its_victims(case):
    states, cause, workers = CASES[case]
    found = explain(job(*states))
    assert (found.cause, list(found.workers)) == (cause, workers), found.message
    assert not set(found.victims) & set(workers)


def test_mismatch_among_a_thousand_workers_is_one_sentence():
    found = explain(job(BACKWARD, BARRIER, *[BACKWARD] * 998))
    assert found.message == (
        "worker-1 waits in barrier (at train.py:41, after step 59, on node-0), while workers 0,2-999 wait in backward "
        "(at train.py:35, after step 59); collectives that differ cannot make progress"
    )
    assert (found.nodes, found.step, found.line, len(found.victims)) == (("node-0",), 59, "train.py:41", 999)


def test_earlier_stall_explains_the_failures_of_its_victims():
    stall = explain(job(BACKWARD, BUSY))
    assert explain(job(ABORTED, None), stall) == stall
    assert explain(job(RAISED, None), stall).workers == (0,)


@pytest.mark.parametrize(
    ("end", "memory", "cause", "asks_for_more"),
    [
        (ProcessEnd(-9), MemoryStatus(growth=(Growth("process", 10**7, 1, True),)), "out_of_memory", False),
        (ProcessEnd(-9), MemoryStatus(is_level=True), "signal", True),
        (ProcessEnd(137, lacked="host"), None, "out_of_memory", False),
        (ProcessEnd(1, "OutOfMemoryError", lacked="device"), MemoryStatus(is_device_level=True), "out_of_memory", True),
    ],
)
def test_out_of_memory_advises_more_memory_only_after_a_peak(end, memory, cause, asks_for_more):
    found = explain([Process(0, end=end, memory=memory)])
    assert (found.cause, "more memory" in found.message) == (cause, asks_for_more)
