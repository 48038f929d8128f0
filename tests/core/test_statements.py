"""A cause or a piece of advice is stated only with its evidence."""

from dataclasses import replace

import pytest

from paceline_core import statements
from paceline_core.diagnosis import remedies, wording
from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.losses import Kind, LostTime
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.memory import Growth, MemoryStatus
from paceline_core.diagnosis.remedies import Seen
from paceline_core.failures import crashes, starts, symptoms
from paceline_core.failures.crashes import Crash
from paceline_core.failures.explanation import explain
from paceline_core.failures.process import Process
from paceline_core.failures.states import Idle, ProcessEnd

GROWING = MemoryStatus(growth=(Growth("loaders", 10**7, 1, True),))
LEVEL = MemoryStatus(is_level=True, is_device_level=True)
LOST = ProcessEnd(1, "RuntimeError", "train.py:35", "backward", is_victim=True)


@pytest.mark.parametrize("subject", [*FindingCause, *Kind], ids=str)
def test_unmeasured_loss_gets_no_reason_and_no_advice(subject):
    loss = LostTime(FindingCause.SETTINGS, 0.0, kind=subject) if isinstance(subject, Kind) else LostTime(subject, 0.0)
    seen = Seen(loss, 0.0, 1.0, None, WorkerFacts(is_missing=True))
    assert remedies.advice(seen) == ("", None)
    assert statements.first(wording.REASONS, seen) == ""


@pytest.mark.parametrize("status", [None, MemoryStatus()])
@pytest.mark.parametrize("step", [None, 0, 9])
def test_unmeasured_end_gets_no_cause_and_no_advice(status, step):
    assert statements.first((*crashes.CAUSES, *crashes.DETAILS), Crash(ProcessEnd(), status, step)) == ""


def test_unmeasured_start_and_empty_error_match_nothing():
    assert statements.first(starts.HINTS, starts.AwaitedGroup()) == ""
    assert symptoms.of_error(1, "", "") == ProcessEnd(1)


@pytest.mark.parametrize("end", [None, ProcessEnd(), ProcessEnd(is_stopped=True)])
@pytest.mark.parametrize("workers", [1, 2, 5])
def test_unmeasured_job_has_no_cause_and_no_culprit(end, workers):
    found = explain([Process(rank, end=end) for rank in range(workers)])
    assert (found.cause, found.workers) == ("unknown", ())
    assert found.message.startswith("nothing is known")


@pytest.mark.parametrize(
    ("end", "status", "cause", "words"),
    [
        (ProcessEnd(), LEVEL, "signal", "as after a signal"),
        (ProcessEnd(), GROWING, "signal", "which each loader process copies"),
        (ProcessEnd(-11), GROWING, "signal", "SIGSEGV"),
        (ProcessEnd(-6), LEVEL, "signal", "if collectives differ or time out"),
        (ProcessEnd(-9), MemoryStatus(), "signal", "dmesg shows which"),
        (ProcessEnd(-9), LEVEL, "signal", "only if it was the kernel"),
        (ProcessEnd(-9), GROWING, "out_of_memory", "which each loader process copies"),
    ],
)
def test_only_a_kill_is_put_down_to_memory(end, status, cause, words):
    found = explain([Process(0, end=end, memory=status), Process(1, end=LOST)])
    assert found.cause == cause
    assert found.message.endswith(words)


@pytest.mark.parametrize(
    ("asked", "free", "in_use", "unused", "words"),
    [
        ("20.00 MiB", "2.00 MiB", "78.00 GiB", "300.00 MiB", "kept from earlier steps"),
        ("20.00 MiB", "2.00 MiB", "68.00 GiB", "10.00 GiB", "expandable_segments:True"),
        ("20.00 MiB", "2.00 MiB", "9.00 GiB", "1.00 GiB", "other ranks or jobs use this GPU"),
        ("2.00 GiB", "69.00 GiB", "9.00 GiB", "0 bytes", "kept from earlier steps"),
        ("400.00 GiB", "69.00 GiB", "9.00 GiB", "0 bytes", "the shapes of the tensors in that line"),
    ],
    ids=["full", "fragmented", "shared", "limited to a fraction", "one huge tensor"],
)
def test_advice_for_gpu_memory_follows_the_allocators_sizes(asked, free, in_use, unused, words):
    text = (
        f"CUDA out of memory. Tried to allocate {asked}. GPU 0 has a total capacity of 79.15 GiB of which {free} is "
        f"free. Of the allocated memory {in_use} is allocated by PyTorch, and {unused} is reserved by PyTorch but "
        "unallocated."
    )
    assert explain([Process(0, step=9, end=symptoms.of_error(1, "OutOfMemoryError", text))]).message.endswith(words)


@pytest.mark.parametrize(("is_set", "words"), [(False, "set find_unused_parameters=True"), (True, "part of the loss")])
def test_setting_that_is_on_is_not_advised(is_set, words):
    text = "Expected to have finished reduction in the prior iteration before starting a new one. "
    text += "Since `find_unused_parameters=True` is enabled, this likely means" * is_set
    assert words in symptoms.meaning(symptoms.of_error(1, "RuntimeError", text))


@pytest.mark.parametrize("line", ["", "train.py:8"])
def test_worker_without_a_stack_may_itself_be_waiting(line):
    found = explain([Process(0, idle=Idle(300, True)), Process(1, idle=Idle(300, line=line, is_silent=True))])
    assert (found.workers, "may itself wait" in found.message) == ((1,), not line)


@pytest.mark.parametrize(("milliseconds", "workers"), [(1, ()), (600_000, (1,))])
@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_nobody_hangs_by_missing_a_tiny_timeout(backend, milliseconds, workers):
    if backend == "gloo":
        end = symptoms.of_error(
            1, "RuntimeError", f"[gloo/unbound_buffer.cc:81] Timed out waiting {milliseconds}ms for recv"
        )
    else:
        text = (
            f"what(): [Rank 0] Watchdog caught collective operation timeout: WorkNCCL(Timeout(ms)={milliseconds}) ran"
        )
        end = symptoms.of_aborts(text).get(0, ProcessEnd(-6))
    found = explain([Process(0, idle=Idle(4, True), end=end), Process(1, idle=Idle(4, False, "train.py:8"))])
    assert found.workers == workers
    assert ("raise the timeout" in found.message) == (not workers)


@pytest.mark.parametrize(
    ("error", "variable", "value"),
    [
        ("CUDA error: device-side assert triggered", "CUDA_LAUNCH_BLOCKING", "1"),
        ("Expected to mark a variable ready only once", "TORCH_DISTRIBUTED_DEBUG", "DETAIL"),
    ],
)
def test_variable_is_not_advised_if_the_process_has_it(error, variable, value):
    end = symptoms.of_error(1, "RuntimeError", error)
    assert variable in symptoms.meaning(end)
    assert variable not in symptoms.meaning(replace(end, settings=symptoms.settings_in({variable: value})))
