"""One table of failures gets the same cause under `paceline observe`, under both launchers, and in the operator."""

import json
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from paceline.diagnosis.observe import ends, exception_notes, outcome
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.probe import failure
from paceline.launch.command import failure_record
from paceline.launch.local import failures
from paceline.launch.local.replica import Replica, Start
from paceline_core.diagnosis.memory import Growth, MemoryStatus
from paceline_core.failures import policy
from paceline_core.failures.explanation import explain
from paceline_core.failures.process import Process
from paceline_core.failures.states import Collective, Explanation, ForwardCalls, Idle, ProcessEnd, Traffic
from paceline_core.status import Status, WorkerStatus
from paceline_operator.decisions import failure_message
from paceline_operator.inputs import pod_ends
from tests.operator.builders import Scene

LEVEL = MemoryStatus(1, is_level=True)
GROWN = MemoryStatus(1, growth=(Growth("loaders", 10**6, 100),))


def out_of_memory(asked: str, in_use: str, unused: str) -> Exception:
    return torch.OutOfMemoryError(
        f"CUDA out of memory. Tried to allocate {asked}. GPU 0 has a total capacity of 79.15 GiB of which 1.00 MiB is free. Of the allocated memory {in_use} is allocated by PyTorch, and {unused} is reserved by PyTorch but unallocated."
    )


# The error, its cause, words that every explanation has, and whether the pod's GPU is taken for broken.
TABLE = {
    "exception": (KeyError("label"), "exception", "KeyError", False),
    "long error": (ValueError("the batch size must be even\nSee the guide.\n" + "x" * 9000), "exception", "ValueError", False),
    "loader's segfault": (RuntimeError("DataLoader worker (pid 7) is killed by signal: Segmentation fault. "), "exception", "DataLoader", False),
    "loader's shared memory": (RuntimeError("DataLoader worker (pid 7) is killed by signal: Bus error. It is possible that dataloader's workers are out of shared memory."), "exception", "shared memory", False),
    "host": (RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes."), "out_of_memory", "its memory use", False),
    "full GPU": (out_of_memory("2.00 GiB", "78.00 GiB", "512.00 MiB"), "out_of_memory", "asked for 2.00 GiB of GPU memory, with 78.00 GiB in use and 78.50 GiB reserved; ", False),
    "fragmented GPU": (out_of_memory("256.00 MiB", "70.00 GiB", "8.00 GiB"), "out_of_memory", "fragmented; set PYTORCH_CUDA_ALLOC_CONF=expandable_segments", False),
    "NCCL's memory": (RuntimeError("NCCL error: unhandled cuda error. ncclUnhandledCudaError: Cuda failure 2 'out of memory'; the communicator was aborted"), "out_of_memory", "its memory use", False),
    "cuBLAS's memory": (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"), "out_of_memory", "its memory use", False),
    "CUDA's memory": (RuntimeError("CUDA error: out of memory"), "out_of_memory", "its memory use", False),
    "broken GPU": (RuntimeError("CUDA error: uncorrectable ECC error encountered"), "exception", "error", True),
    "shared GPU": (RuntimeError("NCCL error in: NCCLUtils.cpp:93, invalid usage (run with NCCL_DEBUG=WARN for details), NCCL version 2.28.9\nncclInvalidUsage: This usually reflects invalid usage of NCCL library.\nLast error:\nDuplicate GPU detected : rank 0 and rank 1 both on CUDA device 1000"), "exception", "two ranks use the same GPU", False),
    "shared GPU in NCCL 2.32": (RuntimeError("Failed to initialize NCCL communicator: invalid usage (run with NCCL_DEBUG=WARN for details) \nNCCL Last Error: Multiple Ranks are using the same GPU/Partition. Set NCCL_MULTI_RANK_GPU_ENABLE=1 to enable this configuration."), "exception", "two ranks use the same GPU", False),
    "sys.exit": (SystemExit(3), "exit", "code 3", False),
}  # fmt: skip


def raised(error: BaseException) -> BaseException:
    with pytest.raises(type(error)) as caught:
        exec(compile("\n\nraise error", "/code/train.py", "exec"), {"error": error})
    return caught.value


def exited(folder: Path, code: int) -> Replica:
    """Return a worker that has exited, and whose record is in the file `failure`."""
    start = Start("worker-0", ["sh", "-c", f"exit {code}"], {}, folder, folder / "log", folder / "failure", ())
    replica = Replica(start, lambda *_: None)
    replica.process.wait()
    replica.output.drain(60)
    return replica


def of_operator(folder: Path, code: int) -> tuple[Explanation, bool]:
    text = (folder / "failure").read_text()
    scene = Scene().running().fail("worker-0", code, json.loads(text), message=text)
    pod = scene.pods["worker-0"]
    observed = replace(scene.observed, memory={0: LEVEL})
    return failure_message.explanation(observed, pod_ends.of_pod(pod)), pod_ends.has_device_error(pod)


def explained(replica: Replica, status: Status, runs_command: bool = False) -> Explanation:
    verdict = policy.decide([replica.end()], Scene().spec, policy.Policy(), policy.History())
    return failures.explained(verdict, [replica], status, runs_command).explanation


def of_run(folder: Path, code: int, explanation: Explanation | None = None) -> Explanation:
    status = Status((WorkerStatus(0, memory=LEVEL),), explanation=explanation)
    return explained(exited(folder, code), status, runs_command=explanation is not None)


@pytest.mark.parametrize("name", TABLE)
def test_every_caller_gives_the_same_cause_and_line(name: str, tmp_path: Path, monkeypatch) -> None:
    error, cause, words, is_device_broken = TABLE[name]
    error = raised(error)
    code = error.code if isinstance(error, SystemExit) else 1

    (failure.write_exit if isinstance(error, SystemExit) else failure.write)(error, str(tmp_path / "failure"))
    found = {"run": of_run(tmp_path, code)}
    found["operator"], has_broken_device = of_operator(tmp_path, code)
    assert has_broken_device == is_device_broken

    monkeypatch.setenv("RANK", "0")
    settings = Settings(str(tmp_path), "aaaaaaaa", "job", 1, notes=str(tmp_path / "notes"), is_private=True)
    if not isinstance(error, SystemExit):  # Python keeps no such exception for an exit handler.
        exception_notes.note(error, settings)
    own = failure.end_of(error)
    command = ends.of_command(settings, code, 0)
    found["observe"] = outcome.conclude({0: Process(0, end=own, memory=LEVEL)}, {0: "a"}, {"a": command}).explanation

    fields = failure_record.describe(command, {0: own}, ends.read_notes(settings), found["observe"])
    failure.write_fields(fields, str(tmp_path / "failure"))
    found["run with Command"] = of_run(tmp_path, code, found["observe"])
    of_command, has_broken_device = of_operator(tmp_path, code)
    assert has_broken_device == is_device_broken
    assert found["observe"].message in of_command.message

    for caller, explanation in found.items():
        assert explanation.cause == cause, caller
        assert words in explanation.message, caller
        assert "at train.py:3" in explanation.message, caller
        assert ("lack of memory" in explanation.message, "expandable" in explanation.message) == (
            False,
            "expandable" in words,
        ), caller


GENERATED = """import dataclasses, json
Settings = dataclasses.make_dataclass("Settings", [], namespace={"__post_init__": staticmethod(json.loads)})
Settings()
"""


def test_generated_code_of_a_library_is_not_the_users_line() -> None:
    with pytest.raises(TypeError) as caught:
        exec(compile(GENERATED, "/code/train.py", "exec"), {})
    assert failure.end_of(caught.value).line == "train.py:3"


@pytest.mark.parametrize(("count", "differs"), [(-1, False), (0, False), (4, True), (10, True)])
def test_only_a_possible_parameter_count_means_different_models(count: int, differs: bool) -> None:
    text = f"DDP expects same model across all ranks, but Rank 0 has 6 params, while rank 1 has inconsistent {count} params."
    found = explain([Process(0, end=failure.end_of(raised(RuntimeError(text))))])
    assert ("different parameters" in found.message) == differs
    assert found.workers == ((0,) if differs else ())


@pytest.mark.parametrize(
    ("step", "advice"), [(0, "the optimizer's state"), (1, "earlier steps"), (None, "a single peak")]
)
def test_advice_for_a_full_gpu_depends_on_the_step(step: int | None, advice: str) -> None:
    end = failure.end_of(raised(out_of_memory("2.00 GiB", "78.00 GiB", "512.00 MiB")))
    assert explain([Process(0, step=step, end=end)]).message.endswith(advice)


def test_printed_error_keeps_its_type_and_first_line(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("\nraise ValueError('the size must be even\\nOtherError: see the guide')")
    start = Start(
        "worker-0", [sys.executable, "-I", "-S", "train.py"], {}, tmp_path, tmp_path / "log", tmp_path / "f", ()
    )
    replica = Replica(start, lambda *_: None)
    replica.process.wait()
    replica.output.drain(60)
    message = explained(replica, Status(())).message
    assert message == "worker-0 failed: ValueError: the size must be even (at train.py:2)"
    pod = Scene().running().fail("worker-0", message=(tmp_path / "log").read_text()).pods["worker-0"]
    assert pod_ends.of_pod(pod).message == "worker-0 ended with exit code 1: ValueError: the size must be even"


TRAINING = ForwardCalls("train.py:22", 41, 0, 40)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([TRAINING, ForwardCalls("train.py:26", 1, 1, 40)], [TRAINING], "worker-0 made an extra forward pass (at train.py:26, after step 40)"),
        ([TRAINING], [ForwardCalls("train.py:22", 42, 1, 7)], "worker-1 skipped the backward pass of a forward pass (at train.py:22, after step 7)"),
        ([ForwardCalls("train.py:22", 41, 41, 40)], [ForwardCalls("train.py:22", 41, 40, 39)], None),
        ([TRAINING], [TRAINING._replace(calls=40)], None),
    ],
    ids=["extra forward", "skipped backward", "a GAN's generator", "one call ahead"],
)  # fmt: skip
def test_mismatch_says_where_the_ranks_diverged(first, second, expected) -> None:
    def waiting(rank: int, operation: str, calls) -> Process:
        traffic = Traffic({"0": 9}, ("0",), (Collective("0", 9, operation),), tuple(calls))
        return Process(rank, idle=Idle(60, True, "train.py:22", traffic=traffic), end=ProcessEnd(is_stopped=True))

    message = explain([waiting(0, "broadcast", first), waiting(1, "all_reduce", second)]).message
    assert (message.partition("; the ranks diverged when ")[2] or None) == expected


TORCHRUN_OUTPUT = """python: can't open file 'trian.py'
E0105 16:24:13.000000 7 torch/distributed/elastic/multiprocessing/api.py:988] failed (exitcode: 2) local_rank: 0 (pid: 8)
Traceback (most recent call last):
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
"""


def test_rank_that_exits_without_an_exception_is_quoted_without_torchruns_report() -> None:
    fields = failure_record.describe(ends.CommandEnd(1, ranks={0: ProcessEnd(2)}), {}, [], None, TORCHRUN_OUTPUT)
    assert fields["message"].endswith("its last output: python: can't open file 'trian.py'")


def test_operator_quotes_the_last_output_of_a_pod_without_its_secrets() -> None:
    output = "one\ntwo\n10%\r90%\npaceline: restart 1 begins in this pod\nrefused --api-key hunter2\x1b\n"
    end = pod_ends.of_pod(Scene().running().fail("worker-0", 4, message=output).pods["worker-0"])
    assert end.message.endswith("exit code 4; its last output: two | 90% | refused --api-key (not shown)")


class DyingBatch:
    """A batch that kills its loader's process after that has sent it, and before its tensor is fetched."""

    def __init__(self) -> None:
        self.tensor = torch.zeros(4)

    def __reduce__(self):
        return tuple, ([KilledOnArrival(), self.tensor],)


class KilledOnArrival:
    def __reduce__(self):
        return kill_loader, (os.getpid(),)


def kill_loader(pid: int) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # As if torch's handler came too late.
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def test_loader_that_dies_while_it_hands_over_a_batch_is_named_with_the_memory_growth() -> None:
    handler = signal.getsignal(signal.SIGCHLD)
    loader = torch.utils.data.DataLoader(
        [0], num_workers=1, collate_fn=lambda _: DyingBatch(), multiprocessing_context="fork"
    )
    try:
        with pytest.raises(OSError) as caught:  # noqa: PT011 - the kind depends on the moment
            next(iter(loader))
    finally:
        signal.signal(signal.SIGCHLD, handler)
    message = explain([Process(0, end=failure.end_of(caught.value), memory=GROWN)]).message
    assert "a process of its DataLoader crashed" in message
    assert "grew" in message
