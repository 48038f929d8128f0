"""Libraries that are slow to import, and the choice of those that a forked process inherits.

Each layer has its own template, which is forked from the one below when a script first needs it. A script that names
none of the libraries gets none, so it runs with torch's compiler deferred, as it does for users.

Lightning, torchmetrics and torch's pipelining are in no layer. The first reads its rank when it is imported, and
Paceline hooks into the import of the others.
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline import doctor

MAX_CHARACTERS = 100_000  # Hostile manifests are huge.
DOCTOR_TRIALS = os.path.join(os.path.dirname(doctor.__file__), "torch_trials.py")  # No argument names this script.


@dataclass(frozen=True)
class Layer:
    """Modules to import, a pattern for scripts that need them, and prefixes of variables that the imports read."""

    modules: tuple[str, ...]
    pattern: str
    variables: tuple[str, ...] = ()


LAYERS = (
    Layer(
        ("torch._dynamo.eval_frame", "torch.distributed.fsdp", "torch.distributed.checkpoint.state_dict"),
        r"DistributedDataParallel|fully_shard|torch\.distributed\.tensor|sparse=True",  # Tables import DTensor.
        ("TORCHDYNAMO_",),
    ),
    Layer(
        ("scipy.signal", "sklearn.datasets", "sklearn.metrics", "sklearn.model_selection"),
        r"(import|from) ([\w.]+, )*sklearn|paceline\.examples\.digits",
    ),
    Layer(
        ("transformers.trainer",),
        r"(import|from) ([\w.]+, )*(accelerate|lightning|peft|torchmetrics|transformers)|paceline\.integrations",
        ("HF_", "TRANSFORMERS_", "HOME", "XDG_"),
    ),
)


def count_needed(
    arguments: Sequence[str], cwd: str, environment: Mapping[str, str], template_environment: Mapping[str, str]
) -> int:
    """Return how many layers the command's process should inherit. It imports whatever else it needs itself."""
    source = _source(arguments, cwd)
    changed = {name for name, _ in environment.items() ^ template_environment.items()}
    needed = 0
    for count, layer in enumerate(LAYERS, start=1):
        if any(name.startswith(layer.variables) for name in changed):
            break
        if re.search(layer.pattern, source):
            needed = count
    return needed


def _source(arguments: Sequence[str], cwd: str) -> str:
    """Return the text of the command's manifests and scripts, and of the local files that they name or import."""
    texts: dict[str, str] = {}
    words = [*arguments, *([DOCTOR_TRIALS] if "doctor" in arguments else [])]
    while words:
        path = os.path.join(cwd, words.pop())
        if path not in texts and path.endswith((".py", ".yaml")) and os.path.isfile(path) and os.access(path, os.R_OK):
            with open(path, encoding="utf-8", errors="replace") as file:
                texts[path] = file.read(MAX_CHARACTERS)
            words += re.findall(r"[\w/.-]+", texts[path])
            words += [f"{name}.py" for name in re.findall(r"(?:import|from) (\w+)", texts[path])]
    return "\n".join(texts.values())
