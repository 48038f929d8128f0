"""Commands that start their own ranks end with their control's weights."""

import shlex
import sys

import pytest

from tests.cuda.jobs import RUN, TORCHRUN, assert_same_weights, python, require_gpus, start

SCRIPT = python("loop plain")
FLAGS = "--nnodes=$PET_NNODES --node-rank=$PET_NODE_RANK --master-addr=$PET_MASTER_ADDR --master-port=$PET_MASTER_PORT"
IN_PROCESS = "import sys; from torch.distributed.run import main; main(['--no-python', *sys.argv[1:]])"
# The number of pods, and their command.
COMMANDS = {
    "shell": (2, ["sh", "-c", f"{shlex.join(TORCHRUN)} {FLAGS} --no-python {shlex.join(SCRIPT)}"]),
    "in-process": (1, [sys.executable, "-c", IN_PROCESS, *SCRIPT]),
    "spawn": (1, python("loop plain spawn")),
}


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.sweep_except("in-process")
def test_command_launcher_gives_the_same_weights_as_plain_torch(tmp_path, control, name):
    pods, words = COMMANDS[name]
    require_gpus(2 // pods)
    job = start(tmp_path, [*RUN, f"--workers={pods}", "--", *words])
    assert_same_weights(job, control("loop"))
    assert [worker["pod"] for worker in job.result["workers"]] == [0, pods - 1]
    assert job.result["warnings"] == []
