"""A process that runs scripts one after the other, each as a worker of a training of its own, or alone.

Tasks come as lines of JSON, answers go the same way. After a script that failed the process ends, as the worker's would.
"""

import json
import os
import sys
import traceback
import warnings
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

import paceline
from tests.compatibility.table import PRELUDE
from tests.support.web_shutdown import shutdown_at_once


class Left(BaseException):
    """This worker joins, and leaves without a step."""


def main() -> None:
    """Run tasks until there are no more."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what scripts print is not an answer
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for line in sys.stdin:
        task = json.loads(line)
        answer = run(task)
        # Only an exit closes a device's process group, which is how the other worker learns that this one has left.
        answer["exits"] = bool(answer["error"]) or (task["is_refused"] and task["device"] != "cpu")
        answers.write(json.dumps(answer) + "\n")
        answers.flush()
        if answer["exits"]:
            break
    os._exit(0)


def run(task: dict[str, Any]) -> dict[str, Any]:
    """Run one script."""
    _reset_process(task)
    names: dict[str, Any] = {"__name__": "__main__", "MODE": task["mode"], "FOLDER": task["folder"]}
    training = paceline._training()
    if task["leaves_after"]:
        _leave_after(task["leaves_after"])
    error = None
    try:
        exec(compile(PRELUDE + task["script"], "train.py", "exec"), names)
    except Left:
        pass
    except BaseException as problem:
        explained = training._explain(problem) if training else problem
        error = f"{type(explained).__name__}: {explained}"
        traceback.print_exc()
    if error is None:
        _save(names, Path(task["weights"]))  # Before the worker leaves, because tables are read from the servers.
    if error is None and training is not None:
        try:
            training._end()
            shutdown_at_once(training._web)
            training._web.server_close()
        except Exception as problem:
            error = f"{type(problem).__name__}: {problem}"
    return {"error": error, "result": names.get("result")}


def _reset_process(task: dict[str, Any]) -> None:
    for name in [n for n in os.environ if n.startswith("PACELINE_")]:
        del os.environ[name]
    os.environ.update(task["environment"])
    paceline.distribute = DISTRIBUTE  # type: ignore[assignment]
    for cached in (paceline._launch, paceline._training):
        cached.cache_clear()
    torch.set_default_dtype(getattr(torch, task["dtype"]))
    if task["device"] != "cpu":
        torch.set_default_device(task["device"])
    torch.manual_seed(99)


DISTRIBUTE = paceline.distribute


def _leave_after(calls: int) -> None:
    """Make the script end after so many calls of paceline.distribute()."""
    made = 0

    def distribute(*arguments: Any, **named: Any) -> Any:
        nonlocal made
        pair = DISTRIBUTE(*arguments, **named)
        made += 1
        if made == calls:
            raise Left
        return pair

    paceline.distribute = distribute  # type: ignore[assignment]


def _save(names: dict[str, Any], folder: Path) -> None:
    models = names.get("models") or [names["model"]] if "model" in names or "models" in names else []
    for number, model in enumerate(models):
        model = getattr(model, "_orig_mod", model)
        tensors = {k: v.detach().cpu().contiguous().clone() for k, v in model.state_dict().items()}
        save_file(tensors, folder / f"{number}.safetensors")


if __name__ == "__main__":
    main()
