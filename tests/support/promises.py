"""The slow tests that CI runs: those of contributing/guarantees.md, the README's commands and mechanisms.toml.

Run as a script, it prints their files.
"""

import re
import tomllib
from pathlib import Path

TESTS = Path(__file__).parents[1]
PAGE = TESTS.parent / "contributing/guarantees.md"
SWEEP = " (sweep)"
INSTALL = "test_packaging.py::test_readme_install_runs_and_observes_a_script"
README_COMMANDS = {
    "pip install '/path/to/paceline[trainer]'": INSTALL,
    "paceline observe -- torchrun --nproc-per-node 2 train.py": INSTALL,
    "paceline run train.py --workers 4": INSTALL,
    "helm install paceline charts/paceline -n paceline-system --create-namespace --set image.registry=registry.example.com/team": "cluster/test_install.py::test_trainings_survive_helm_uninstall",
    "pip install .": "test_packaging.py::test_plain_install_is_a_client_without_torch",
    "kubectl apply -f mine.yaml": "cluster/test_record.py::test_storage_tells_of_a_crash_a_hang_and_a_power_loss",
    "paceline submit train.py --workers 4 --follow": "cluster/test_submit.py::test_submit_follow_and_replace_a_project_folder",
    "make run": "test_first_hour.py::test_make_run_trains_the_trainer_example",
    "make test": "test_promises.py::test_ci_runs_every_suite",
}
# The trainings that `make test` runs beside the fast tests: one for each topology and each main promise.
MAIN = (
    "trainer/training/backends/parameter_server/test_exact.py::test_parameter_server_equals_one_process",
    "trainer/training/backends/parameter_server/test_strategies.py::test_each_strategy_is_deterministic_or_replayable",
    "trainer/training/backends/parameter_server/local_steps/test_local_steps.py::test_single_worker_matches_reference_diloco_loop",
    "trainer/training/backends/all_reduce/repair/test_ring_recovery.py::test_killed_workers_do_not_change_the_weights",
    "trainer/training/checkpoint/test_checkpoints.py::test_synchronous_resumes_exactly_after_any_kill",
    "trainer/training/recovery/test_replaced_worker.py::test_killed_worker_is_replaced_with_exact_result",
    "trainer/diagnosis/observe/test_dependencies.py::test_rank_without_other_dependencies_gets_the_same_findings",
    "releases/test_interfaces.py::test_script_using_the_whole_public_api_runs",
)


def _rows(text: str, heading: str) -> list[list[str]]:
    """Return the cells of all table rows, without the header rows, whose first cell is `heading`."""
    rows = [line.split("|")[1:-1] for line in text.splitlines() if re.match(rf"\| (?!{heading} )", line)]
    return [[cell.strip() for cell in row] for row in rows]


def guarantees() -> dict[str, list[str]]:
    """Return the tests of each guarantee, as `FILE::TEST` or `FILE::TEST[ROW]`."""
    text = PAGE.read_text().partition("\n## Incidents\n")[0]
    return {guarantee: re.findall(r"`(\S+\.py::test_\S+)`", tests) for guarantee, tests in _rows(text, "Guarantee")}


def incidents() -> dict[str, list[str]]:
    """Return the tests of each incident. Those that CI does not run end in " (sweep)"."""
    rows = _rows(PAGE.read_text().partition("\n## Incidents\n")[2], "Incident")
    pattern = rf"`(\S+\.py::test_\S+)`({re.escape(SWEEP)})?"
    return {incident: [name + mark for name, mark in re.findall(pattern, tests)] for incident, tests in rows}


def documented_incidents() -> list[str]:
    """Return the first cell of each row of docs/what-if.md, with each link replaced by its text."""
    rows = _rows((TESTS.parent / "docs/what-if.md").read_text(), "Incident")
    return [re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", row[0]) for row in rows]


def mechanisms() -> list[str]:
    sections = tomllib.loads((TESTS / "mechanisms.toml").read_text()).values()
    return [name for section in sections for names in section.values() for name in names]


def promised_tests() -> set[str]:
    named = set(README_COMMANDS.values()).union(MAIN, mechanisms(), *guarantees().values(), *incidents().values())
    return {name for name in named if not name.endswith(SWEEP)}


if __name__ == "__main__":
    print(*sorted({f"tests/{name.partition('::')[0]}" for name in promised_tests()}), sep="\n")
