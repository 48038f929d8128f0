"""The tests that CI must run: one for each guarantee in docs/limits.md, and one for each command in the README."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
INSTALL = "test_packaging.py::test_readme_install_trains_the_digits_and_observes_torchrun"
README_COMMANDS = {
    "pip install '/path/to/paceline[trainer]'": INSTALL,
    "paceline observe -- torchrun --nproc-per-node 2 train.py": INSTALL,
    "paceline run train.py --workers 4": INSTALL,
    "helm install paceline charts/paceline -n paceline-system --create-namespace": "cluster/test_install.py::test_trainings_survive_helm_uninstall",
    "kubectl apply -f manifests/examples/digits.yaml": "cluster/test_training.py::test_synchronous_pods_match_a_local_runs_weights",
    "paceline submit train.py --workers 4 --follow": "cluster/test_submit.py::test_submit_follow_and_replace_a_project_folder",
    "make run": "test_first_hour.py::test_make_run_trains_the_digits_example",
    ".venv/bin/paceline run manifests/examples/digits.yaml --slow worker-2=30ms": "test_first_hour.py::test_tutorial_and_documented_commands_run_in_order",
    "make test": "test_promises.py::test_ci_runs_both_suites",
}


def guarantees() -> dict[str, list[str]]:
    """Return the tests of each guarantee, as `FILE::TEST` or `FILE::TEST[ROW]`."""
    text = (TESTS.parent / "docs/limits.md").read_text().partition("\n## Guarantees\n")[2]
    rows = [line.split("|") for line in text.splitlines() if re.match(r"\| (?!Guarantee )", line)]
    return {guarantee: re.findall(r"`(\S+\.py::test_\S+)`", tests) for _, guarantee, tests, _ in rows}


def promised_tests() -> set[str]:
    return set(README_COMMANDS.values()).union(*guarantees().values())
