"""The variables of torchrun and PyTorchJob that a worker's command may refer to as `$(NAME)`.

The kubelet expands a command once per pod, but these differ between a pod's processes. The operator therefore also
passes the words that refer to them unexpanded, and the entrypoint expands those for each process.
"""

import json
from collections.abc import Mapping, Sequence

from paceline_core.lifecycle.launch import PREFIX
from paceline_core.manifest.pod_template import REFERENCE, expanded
from paceline_core.spec import TrainingSpec

TEMPLATES = PREFIX + "COMMAND_TEMPLATES"  # A JSON object from a word's index to its text.
NAMES = frozenset(
    {"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "NODE_RANK"}
    | {"PET_NNODES", "PET_NPROC_PER_NODE", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT"}
)


def of_worker(spec: TrainingSpec, environment: Mapping[str, str]) -> dict[str, str]:
    """Return a worker's environment, with any missing variables of NAMES added."""
    rank = int(environment[PREFIX + "ORDINAL"])
    processes = spec.workers.processes
    values = {
        "RANK": rank,
        "WORLD_SIZE": spec.world_size,
        "LOCAL_RANK": 0,
        "LOCAL_WORLD_SIZE": 1,
        **dict.fromkeys(("GROUP_RANK", "NODE_RANK", "PET_NODE_RANK"), rank // processes),
        "PET_NNODES": spec.workers.replicas,
        "PET_NPROC_PER_NODE": processes,
        **{f"PET_{name}": environment[name] for name in ("MASTER_ADDR", "MASTER_PORT") if name in environment},
    }
    return {name: str(value) for name, value in values.items()} | dict(environment)


def templates(command: Sequence[str]) -> dict[str, str]:
    """Return the environment variable that holds the command's words that refer to NAMES, or {} if there are none."""
    words = {index: word for index, word in enumerate(command) if not NAMES.isdisjoint(REFERENCE.findall(word))}
    # The kubelet expands variables too, but does not recognize JSON's escape for a dollar sign.
    return {TEMPLATES: json.dumps(words).replace("$", r"\u0024")} if words else {}


def for_process(command: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Return a pod's command with the words in TEMPLATES expanded for the process that has this environment."""
    if TEMPLATES not in environment:
        return list(command)
    words = json.loads(environment[TEMPLATES])
    variables = of_worker(TrainingSpec.model_validate_json(environment[PREFIX + "SPEC"]), environment)
    return [
        expanded(words[str(index)], variables) if str(index) in words else word for index, word in enumerate(command)
    ]
