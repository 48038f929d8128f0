"""Code to put before the script of a sharded model, which injects a fault at a chosen step of each process."""

HOOKS = """
import os, signal, time
from pathlib import Path
import paceline
from torch.optim.optimizer import register_optimizer_step_pre_hook
from paceline.training.checkpoint.storage import lookup

def is_first_time():
    return paceline.rank() == paceline.world_size() - 1 and not Path("happened").exists()

def send(number):
    Path("happened").touch()
    os.kill(os.getpid(), number)

def wait_for_a_checkpoint():
    while not lookup.root(paceline._launch()).complete():
        time.sleep(0.05)

def at_step(step, action):
    pending = [action]  # An optimizer that wraps another calls the hook again.
    def hook(optimizer, *_):
        if (paceline.last_step().version if paceline.last_step() else 0) + 1 == step and pending:
            pending.pop()(optimizer)
    register_optimizer_step_pre_hook(hook)
"""
KILL = "at_step(7, lambda _: is_first_time() and (wait_for_a_checkpoint(), send(signal.SIGKILL)))"
