"""Helpers for the scripts: a log of their steps, and a way to have their own pod stopped in a given step."""

import os
import signal
import sys
import time
from pathlib import Path

WORDS = dict(word.partition("=")[::2] for word in sys.argv[1:])
RANK = int(os.environ.get("RANK", "0"))


def step_ended(step, call=1):
    """Log a step. The first time that rank 1 makes step `stop` of call `call`, stop its pod. Likewise `crash`."""
    with open("steps", "a") as file:
        file.write(f"{RANK} {call} {step}\n")
    if Path("slow").exists():
        time.sleep(1.0)
    if (RANK, str(step)) == (1, WORDS.get("crash")) and not Path("crashed").exists():
        Path("crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if (RANK, str(call), str(step)) == (1, WORDS.get("call", "1"), WORDS.get("stop")) and not Path("stopped").exists():
        Path("stopped").write_text(f"{signaled_process()} {os.getppid()} {os.getpid()}")
        os.kill(signaled_process(), signal.SIGTERM)
        time.sleep(float(WORDS.get("pause", "1.5")))  # The other steps are too short to be interrupted.


def outliving_peer(save):
    """Wrap rank 0's save, so that the stopped pod is killed once its rank has written its part."""

    def slow_save(*arguments, **keywords):
        while not list(Path("run").glob("progress/**/rank-1.pt")):
            time.sleep(0.1)
        time.sleep(2)
        for pid in Path("stopped").read_text().split():
            os.kill(int(pid), signal.SIGKILL)
        time.sleep(8)  # Longer than a survivor's usual grace period.
        return save(*arguments, **keywords)

    return slow_save


def signaled_process():
    """Return the process that stands for this pod's first one: a command's wrapper, or else the supervisor."""
    supervisor = int(os.environ["PACELINE_SUPERVISOR"])
    pid = os.getpid()
    while "PACELINE_ROLE" not in os.environ:
        parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        if parent == supervisor:
            return pid
        pid = parent
    return supervisor
