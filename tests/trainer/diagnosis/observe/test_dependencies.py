"""An observed rank needs none of Paceline's dependencies, because it may run in any image that has torch."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from tests.support.observed_jobs import TRAINING, result, start

PROJECT = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
BLOCK = """
import sys
for name in sys.argv[1:]:
    assert name not in sys.modules, name
    sys.modules[name] = None  # Importing it raises ModuleNotFoundError.
"""
# Rank 1 is slow in one line, and fails in another.
JOB = """
def log_metrics(step):
    time.sleep(0.15 * dist.get_rank())
def rank(index):
    join(index, 2)
    train(30, log_metrics, loaders=1)
    if index == 1:
        raise KeyError("label")
    dist.barrier()
torch.multiprocessing.start_processes(rank, nprocs=2, start_method="fork")
"""


def modules_of_dependencies():
    """Return the top-level modules of what Paceline installs, except for torch and what torch requires."""
    requirements = PROJECT["dependencies"] + PROJECT["optional-dependencies"]["trainer"]
    names = {re.match(r"[\w-]+", requirement)[0] for requirement in requirements} - {"torch", "jinja2"}
    return sorted(
        module
        for module, distributions in packages_distributions().items()
        if names & {name.lower().replace("_", "-") for name in distributions} and module.isidentifier()
    )


def diagnosis(folder, blocked):
    """Observe the job with these modules blocked in its processes, and return what does not depend on timing."""
    folder.mkdir()
    (folder / "train.py").write_text(BLOCK + TRAINING + JOB)
    new_interpreter = ["-B"] if blocked else []  # With an option, the command is not forked from the tests' template.
    with start(folder, sys.executable, *new_interpreter, "train.py", *blocked) as process:
        _, errors = process.communicate()
    assert process.returncode == 1, errors
    assert not re.search("without being measured|has stopped measuring", errors), errors
    outcome = result(folder)
    finding = outcome["findings"][0]
    explanation = outcome["explanation"]
    return {
        "finding": (finding["cause"], finding["workers"], finding["location"], finding["advice"]),
        "explanation": (explanation["cause"], explanation["workers"], explanation["line"]),
        "steps": outcome["workers"][1]["step"],
        "has_memory": [worker["memory"] is not None for worker in outcome["workers"]],
    }


@pytest.mark.slow
def test_rank_without_other_dependencies_gets_the_same_findings(tmp_path):
    blocked = modules_of_dependencies()
    assert {"msgspec", "pydantic", "prometheus_client", "safetensors", "numpy", "pynvml", "yaml"} <= set(blocked)
    alone = diagnosis(tmp_path / "blocked", blocked)
    assert alone == diagnosis(tmp_path / "complete", [])
    _, workers, location, _ = alone["finding"]
    assert (workers, location["function"]) == ([1], "log_metrics")
    assert alone["explanation"][:2] == ("exception", [1])
