"""Hangs are ended and a rank's own end is named, with real processes. A job that works is never ended."""

import json
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from paceline_core.lifecycle.timeouts import Timeouts
from tests.support.records import story_of
from tests.support.runs import LONGEST_SECONDS, command_manifest, environment, manifest
from tests.trainer.launch.command import pauses

pytestmark = pytest.mark.slow
SCRIPT = """
import ctypes, os, pathlib, resource, signal, subprocess, sys, threading, time
import torch, torch.distributed as dist

def main(_=0):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if "distribute" in sys.argv:
        import paceline
        wrapped, optimizer = paceline.distribute(model, optimizer)
        rank = paceline.rank()
    else:
        dist.init_process_group("gloo")
        rank = dist.get_rank()
    with open(f"starts-{rank}", "a+") as starts:
        is_first = starts.tell() == 0
        starts.write("x")
    def at(step):
        if is_first and step == STEP and rank in RANKS:
FAULT
    at(-1)
    if "distribute" not in sys.argv:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    for step in range(40):
        at(step)
        optimizer.zero_grad()
        wrapped(torch.ones(4)).sum().backward()
        optimizer.step()

torch.multiprocessing.start_processes(main, start_method="fork") if "spawn" in sys.argv else main()
"""
LINE = f"train.py:{SCRIPT.splitlines().index('FAULT') + 1}"
COMMANDS = {
    "torchrun": [sys.executable, "-m", "torch.distributed.run", "train.py"],
    "python": [sys.executable, "train.py"],
    "spawn": [sys.executable, "train.py", "spawn"],
    "pipe": ["sh", "-c", f"{sys.executable} train.py 2>&1 | tee -a out.log"],
}
OWN_LAUNCHER = {"unmodified": "AllReduce", "ring": "AllReduce", "servers": "Synchronous"}


def run(folder: Path, launcher: str, fault: str, policy: dict, step=30, ranks=(1,)) -> tuple[dict, str]:
    """Run two workers, of which `ranks` execute `fault` in their first start. Return the result and the output."""
    script = SCRIPT.replace("FAULT", textwrap.indent(fault, " " * 12))
    (folder / "train.py").write_text(script.replace("STEP", str(step)).replace("RANKS", str(ranks)))
    if launcher in COMMANDS:
        document = command_manifest(COMMANDS[launcher], runPolicy=policy)
    elif launcher == "unmodified":
        document = manifest(COMMANDS["python"], "AllReduce", workers=2, runPolicy=policy)
    else:
        command = [*COMMANDS["python"], "distribute"]
        checkpoint = {"everySteps": 1000}
        document = manifest(command, OWN_LAUNCHER[launcher], workers=2, runPolicy=policy, checkpoint=checkpoint)
    document["spec"].pop("gradients", None)  # The tests' short timeout would end a long pause first.
    (folder / "job.yaml").write_text(json.dumps(document))
    command = [sys.executable, "-m", "paceline.cli", "run", "--run-dir=run", "job.yaml"]
    variables = environment() | Timeouts(lingering=2, worker_exit=1).to_environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    output = subprocess.run(command, cwd=folder, env=variables, timeout=2 * LONGEST_SECONDS, **pipes).stdout
    return json.loads((folder / "run/result.json").read_text()), output


BLOCKS = "threading.Event().wait()"
HOLDS_GIL = "signal.signal(signal.SIGTERM, signal.SIG_IGN); ctypes.PyDLL(None).sleep(9999)"
# Lightning's first rank starts the others, which spin while they wait for NCCL.
STARTS_RANK = "subprocess.Popen(['sh', '-c', 'while :; do :; done'], env=os.environ | {'LOCAL_RANK': '5'})"
# The launcher, the fault, its step and ranks, and words of the restart's message.
HANGS = {
    "one rank": ("python", BLOCKS, 30, (1,), f"worker-1 has made no progress for * s (at {LINE}, after step 30"),
    "behind torchrun": ("torchrun", BLOCKS, 30, (1,), f"worker-1 has made no progress for * s (at {LINE}"),
    "all ranks": ("python", BLOCKS, 30, (0, 1), f"all stand at {LINE}"),
    "frozen": ("python", HOLDS_GIL, 30, (1,), f"worker-1 has made no progress for * s (at {LINE}"),
    "all frozen": ("python", HOLDS_GIL, 30, (0, 1), f"all stand at {LINE}"),
    "stopped": ("torchrun", "os.kill(os.getpid(), signal.SIGSTOP)", 30, (1,), "worker-1 has made no progress"),
    "before the first step": ("python", BLOCKS, -1, (1,), f"worker-1 has made no progress for * s (at {LINE}, before"),
    "with a spinning rank as its child": (
        "python",
        f"{STARTS_RANK}; {BLOCKS}",
        30,
        (1,),
        "worker-1 has made no progress",
    ),
    "unmodified": ("unmodified", BLOCKS, 30, (1,), f"worker-1 has made no progress for * s (at {LINE}"),
    "ring": ("ring", BLOCKS, 30, (0, 1), f"all stand at {LINE}"),
    "servers": ("servers", HOLDS_GIL, 30, (1,), f"worker-1 has made no progress for * s (at {LINE}"),
}


@pytest.mark.sweep_except("one rank")
@pytest.mark.parametrize("name", HANGS)
def test_stall_timeout_restarts_a_job_that_hangs(tmp_path: Path, name: str) -> None:
    launcher, fault, step, ranks, words = HANGS[name]
    result, output = run(tmp_path, launcher, fault, {"stallTimeoutSeconds": 4}, step, ranks)
    assert result["result"] == "Succeeded", output
    (restart,) = result["restarts"]
    for part in (*words.split("*"), "the limit is 4 s (spec.runPolicy.stallTimeoutSeconds)"):
        assert part in restart["message"], output
    assert "(restart 1 of 3)" in output
    stack = "worker-1: no stack" if name == "stopped" else f'train.py", line {LINE.partition(":")[2]}, in at'
    assert stack in output
    story = story_of(tmp_path / "run")
    (cost,) = story.costs
    assert (story.result, cost.incident.action, stack in cost.stacks) == ("Succeeded", "restart", True)
    # Ranks that are all frozen may not have reported their steps.
    has_reported_steps = bool(story.attempts[0].spans)
    assert has_reported_steps or name in ("all frozen", "before the first step")
    assert (cost.seconds if has_reported_steps else story.ledger.lost["startup"]) > 4, "the lost time includes the hang"


def repeated(statement: str) -> str:
    return f"end = time.monotonic() + PAUSE\nwhile time.monotonic() < end:\n{textwrap.indent(statement, '    ')}"


EVALUATES = repeated("with torch.no_grad():\n    model(torch.ones(4))\ntime.sleep(0.5)")
KILLS_COORDINATOR = """
import psutil
for process in psutil.Process().parent().parent().children():
    if "paceline.server" in process.cmdline():
        process.kill()
time.sleep(PAUSE)
"""
FAILS = """
from unittest import mock
mock.patch("paceline.diagnosis.observe.rank_logs.LogWriter.append", side_effect={}).start()
time.sleep(PAUSE)
"""
# Each keeps rank 0 from its next step for several times the stall timeout.
WORK = {
    "evaluation": ("python", EVALUATES),
    "evaluation in a ring": ("ring", EVALUATES),
    "generation": ("unmodified", repeated("with torch.inference_mode():\n    model(torch.ones(4))\ntime.sleep(0.5)")),
    "slow writes": (
        "python",
        "file = open('big', 'wb', buffering=0)\n" + repeated("file.write(b'x'); time.sleep(0.5)"),
    ),
    "blocked torch.save": (
        "python",
        "class Slow:\n    def __reduce__(self):\n        time.sleep(PAUSE)\n        return int, ()\ntorch.save(Slow(), 'c')",
    ),
    "upload by a thread": (
        "servers",
        "def upload():\n"
        + textwrap.indent(repeated("pathlib.Path('part').write_bytes(bytes(1 << 20)); time.sleep(0.5)"), "    ")
        + "\nthread = threading.Thread(target=upload); thread.start(); thread.join()",
    ),
    "child process": ("python", "subprocess.run(['timeout', 'PAUSE', 'sh', '-c', 'while :; do :; done'])"),
    "preparing data": ("python", repeated("time.sleep(0.7)\ntime.sleep(0.7)\ntime.sleep(0.9)")),
    "torch.compile": ("python", "torch.compile(torch.nn.Sequential(model, torch.nn.GELU()))(torch.ones(4))"),
    "killed coordinator": ("python", KILLS_COORDINATOR),
}
# Pauses of public training scripts. `pauses.py` has them, and one long call stands for each computation.
WORK |= {name: ("python", f"import pauses; pauses.{name}(PAUSE)") for name in pauses.NAMES}
WORK |= {
    f"{name} under the default launcher": ("unmodified", f"import pauses; pauses.{name}(PAUSE)")
    for name in ("upload", "sklearn_probe", "call_with_gil")
}
# The thread that writes the measurements fails, while the rank waits in a way that shows no work.
WORK |= {
    "failed measurements": ("python", FAILS.format("RuntimeError('CUDA error')")),
    "full folder": ("python", FAILS.format("OSError(28, 'No space left on device')")),
}
UNMEASURED = ("killed coordinator", "failed measurements", "full folder")


@pytest.mark.parametrize("name", WORK)
def test_stall_timeout_spares_a_job_that_works(tmp_path: Path, name: str) -> None:
    launcher, work = WORK[name]
    shutil.copy(pauses.__file__, tmp_path)
    timeout = 10 if "pauses" in work else 20
    work = work.replace("PAUSE", str(3 * timeout))
    result, output = run(tmp_path, launcher, work, {"stallTimeoutSeconds": timeout}, ranks=(0,))
    assert (result["result"], (tmp_path / "starts-0").read_text()) == ("Succeeded", "x"), output
    assert ("stallTimeoutSeconds cannot apply" in output) == (name in UNMEASURED)


ABORTS = """os.write(2, b"terminate called after throwing an instance of 'c10::DistBackendError'\\n  what():  [PG ID 0 PG \
GUID 0(default_pg) Rank 1] Process group watchdog thread terminated with exception: CUDA error: uncorrectable ECC error \
encountered\\n"); os.abort()"""
ROCM = """os.write(2, b"HW Exception by GPU node-4 (Agent handle: 0x1000) reason :GPU Hang\\n"); os.abort()"""
LINGERS = "threading.Thread(target=threading.Event().wait).start(); raise ValueError('a damaged sample')"
HARDWARE = "its GPU has reported an uncorrectable ECC error; this indicates a hardware fault"
ENDS = {
    "abort": ("python", ABORTS, f"worker-1 aborted (SIGABRT) (after step 30): {HARDWARE}"),
    "abort behind torchrun": ("torchrun", ABORTS, f"worker-1 aborted (SIGABRT) (after step 30): {HARDWARE}"),
    "abort of an unmodified script": ("unmodified", ABORTS, "worker-1 aborted (SIGABRT): its GPU has reported an unc"),
    "abort by ROCm": ("torchrun", ROCM, "worker-1 aborted (SIGABRT) (after step 30): its GPU has hung or faulted"),
    "killed child": ("spawn", "os.kill(os.getpid(), 9)", "worker-1 was killed by signal SIGKILL (after step 30)"),
    "exit code": ("torchrun", "sys.exit(42)", "The exit code 42 is in runPolicy.failOnExitCodes"),
    "lingering": ("python", LINGERS, f"worker-1 failed with ValueError (at {LINE}, after step 30)"),
    "lingering unmodified script": ("unmodified", LINGERS, "worker-1 failed: ValueError: a damaged sample"),
}


@pytest.mark.parametrize("name", ENDS)
def test_failure_names_the_ranks_own_end(tmp_path: Path, name: str) -> None:
    launcher, fault, words = ENDS[name]
    result, output = run(tmp_path, launcher, fault, {"backoffLimit": 0, "failOnExitCodes": [42]})
    assert words in result["error"]["explanation"]["message"], output


def test_crash_behind_a_pipe_gets_a_warning_beside_the_success(tmp_path: Path) -> None:
    result, output = run(tmp_path, "pipe", "raise KeyError('label')", {})
    (warning,) = result["warnings"]
    assert result["result"] == "Succeeded", output
    assert all(part in warning for part in (f"worker-1 failed with KeyError (at {LINE})", "pipefail"))


@pytest.mark.sweep_except("torchrun")
@pytest.mark.parametrize("launcher", ["torchrun", "python", "unmodified"])
def test_typo_fails_the_training_in_its_second_attempt(tmp_path: Path, launcher: str) -> None:
    result, output = run(tmp_path, launcher, "os.remove(starts.name); model.trian()", {"backoffLimit": 5}, step=-1)
    assert (result["result"], len(result["restarts"])) == ("Failed", 1), output
    assert f"AttributeError at {LINE} has occurred twice in a row before the first step" in output
