"""Helpers for the two jobs that `keepProgress` has stopped, which must resume under every later release."""

import json
import os
import signal
import time
from pathlib import Path

IS_FIRST_RANK = os.environ["RANK"] == "0"
steps = []


def step_ended(step):
    """Note a step. While the fixture is recorded, press Ctrl-C in step 4."""
    steps.append(step)
    if IS_FIRST_RANK and step == 4 and Path("interrupt").exists():
        Path("interrupt").unlink()
        os.kill(int(os.environ["PACELINE_SUPERVISOR"]), signal.SIGINT)
        time.sleep(3)


def finish(model):
    if IS_FIRST_RANK:
        Path("outcome.json").write_text(json.dumps({"steps": steps, "weights": model.weight.tolist()}) + "\n")
