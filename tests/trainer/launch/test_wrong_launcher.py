"""Paceline's own launcher says when a command needs the launcher Command."""

import subprocess
import sys

import pytest

from paceline_core.failures import launcher_hints
from tests.support.runs import command, environment, manifest, write

TORCHRUN = f"{sys.executable} -m torch.distributed.run"
JOINS = "import time, torch.distributed as dist; dist.init_process_group('gloo'); time.sleep(600)"
OWN_STORE = "import datetime, os, torch; torch.distributed.TCPStore('127.0.0.1', int(os.environ['MASTER_PORT']))"
SECOND = (
    "# launcher\nfrom torch.distributed.run import main; main(['--standalone', '--local-addr=127.0.0.1', 'train.py'])"
)


def output_until(folder, words, expected, **policy):
    """Run one worker until the output has the expected text, and return True if it did."""
    document = manifest(words, "AllReduce", workers=1)
    document["spec"]["runPolicy"] |= policy
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    file = write(folder, JOINS, document)
    with subprocess.Popen(command(file, folder / "run"), cwd=folder, env=environment(), **pipes) as process:
        seen = []
        for line in process.stdout:
            seen.append(line)
            if expected in line:
                break
        process.terminate()
        process.communicate()
    return "".join(seen)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["python", "-c", OWN_STORE], launcher_hints.OWN_RENDEZVOUS),
        (["python", "-c", SECOND], launcher_hints.SECOND_LAUNCHER),
        (["sh", "-uc", "echo $PET_NODE_RANK"], launcher_hints.MISSING_VARIABLES),
        (["sh", "-c", f"{TORCHRUN} --node-rank=$PET_NODE_RANK train.py"], launcher_hints.MISSING_VARIABLES),
        (["sh", "-c", f"PYTHONPATH=. {TORCHRUN} --master-port=$MASTER_PORT train.py"], "replaces PYTHONPATH"),
    ],
    ids=["rendezvous", "second launcher", "unset", "empty", "pythonpath"],
)
def test_command_gets_the_cause_and_the_cure(tmp_path, words, expected):
    output = output_until(tmp_path, words, expected)
    assert expected in output, output
    assert "launcher: Command" in output.splitlines()[-1]


@pytest.mark.slow
def test_run_warns_and_continues_if_no_worker_joins(tmp_path):
    output = output_until(tmp_path, ["sleep", "600"], "no worker has joined", startTimeoutSeconds=1)
    assert "warning: no worker has joined within 1 s (spec.runPolicy.startTimeoutSeconds)" in output, output
    assert '"result": "Interrupted"' in (tmp_path / "run/result.json").read_text()


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("train.sh: line 3: PET_NNODES: unbound variable", "PET_*"),
        ("KeyError: 'PET_NODE_RANK'", "PET_*"),
        ("torchrun: error: argument --nnodes: expected one argument", "PET_*"),
        ("torchrun: error: argument --node-rank/--node_rank: invalid int value: ''", "PET_*"),
        ("MisconfigurationException: You requested gpu: [0, 1]\n But your machine only has: [0]", "only its own GPU"),
        ("ValueError: Invalid CUDA 'device=0,1' requested.", "only its own GPU"),
        ("RuntimeError: 2 GPUs were asked for, and 1 found", "only its own GPU"),
        ("torch.OutOfMemoryError: CUDA out of memory. GPU 0 has a total capacity of 8 GiB", None),
        ("using 1 GPU\nKeyError: 'label'", None),
        ("train.py: error: argument --lr: expected one argument", None),
        ("The server socket has failed to listen on any local network address. port: 29500, name: EADDRINUSE", None),
    ],
)
def test_failure_before_joining_gets_a_hint_only_with_evidence(output, expected):
    hint = launcher_hints.before_joining(output, hides_gpus=True, coordinator_port=7070)
    assert hint is None if expected is None else expected in hint
    assert "GPU" not in (launcher_hints.before_joining(output, hides_gpus=False) or "")
