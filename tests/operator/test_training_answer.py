"""What a training tells of itself is read with care: pods are not trusted."""

import json
from dataclasses import replace
from typing import Any

import pytest

from paceline_core.advice import Advice
from paceline_core.attribution import Cause
from paceline_core.modes import MODES
from paceline_operator.decisions import training_answer
from paceline_operator.decisions.goodput import TimeSpent
from paceline_operator.decisions.training_answer import SlowWorker, Straggler, TrainingProgress
from tests.operator.builders import Scene
from tests.support.operator_status import STRAGGLER, status_of
from tests.support.operator_training_answer import FOUND

AT = 1_764_000_000.0
GOODPUT = {"seconds": 9.0, "productive": 5.0, "lost": {"startup": 3.0, "straggler": 1.0}}


def said(**worker: Any) -> dict[str, Any]:
    given = {"worker": 0, "state": "training", "step": 3, "total_steps": 9, "loss": 0.5, "reported": {"a": 1}}
    return {"workers": [given | worker], "verdict": None, "missing": []}


def test_an_answer_of_an_older_trainer_is_understood() -> None:
    found = TrainingProgress.from_status(said() | {"verdict": {"worker": 1, "lag_share": 0.9, "lag_seconds": 0.03}}, AT)
    assert found == TrainingProgress(3, 9, 0.5, {"a": 1.0}, STRAGGLER, None, None, True)
    assert found.time_spent == TimeSpent(None, 3, AT)


def test_an_answer_tells_of_time_and_verdict() -> None:
    found = TrainingProgress.from_status(said() | {"verdict": FOUND, "goodput": GOODPUT}, AT)
    assert found.straggler == Straggler("worker-1", 0.9, 0.03, 0.05, 0.4, Cause.DATA, 9.0)
    assert found.time_spent == TimeSpent({"productive": 5.0, "straggler": 1.0}, 3, AT), (
        "what was before, the operator sees itself"
    )


@pytest.mark.parametrize(
    ("told", "expected"),
    [
        ({"strategy": "BackupWorkers", "times": 2.1}, Advice("BackupWorkers", 2.1)),
        ({"strategy": "LocalSteps, quorum 3", "times": 2}, Advice("LocalSteps, quorum 3", 2.0)),
        ({"strategy": "Unheard", "times": 2.1}, None),
        ({"strategy": "BackupWorkers, \x1b[31m", "times": 2.1}, None),
        ({"strategy": "BackupWorkers", "times": "2"}, None),
        ({"strategy": ["BackupWorkers"], "times": 2.1}, None),
        ("BackupWorkers", None),
    ],
)
def test_advice_names_a_strategy_that_there_is(told: Any, expected: Advice | None) -> None:
    assert TrainingProgress.from_status(said() | {"advice": told}, AT).advice == expected


def test_the_slowest_of_the_slow_is_named() -> None:
    workers = [said(worker=i)["workers"][0] | {"step_seconds": i / 10, "verdicts": ["slow"]} for i in range(3)]
    workers[1] |= {"step_seconds": 9.0, "verdicts": ["slow", "stale"], "cause": "send"}
    assert TrainingProgress.from_status(said() | {"workers": workers}, AT).slow_worker == SlowWorker(
        "worker-1", True, Cause.SEND
    )


def test_a_loss_that_is_not_a_number_is_left_out() -> None:
    assert TrainingProgress.from_status(said(), AT).loss == 0.5
    found = TrainingProgress.from_status(
        said(loss=float("nan"), reported={"a": float("inf"), "b": 2, "c": None, "loss": 7}), AT
    )
    assert (found.loss, found.reported, found.step) == (None, {"b": 2.0}, 3)


@pytest.mark.parametrize("name", MODES)
def test_a_replaced_worker_that_begins_anew_does_not_set_the_training_back(name: str) -> None:
    workers = [said(worker=i, step=step)["workers"][0] for i, step in enumerate((404, 17))]
    found = TrainingProgress.from_status(said() | {"workers": workers, "strategy": name}, AT)
    assert found.step == (404 if MODES[name].knobs.continues_without_worker else 17)


ODD = [
    None,
    "x",
    "9",
    -1,
    -0.5,
    2,
    float("nan"),
    float("inf"),
    -float("inf"),
    1e300,
    10**400,
    True,
    [],
    [1],
    {},
    {"a": 1},
]


@pytest.mark.parametrize("odd", ODD, ids=lambda v: str(v)[:9])
@pytest.mark.parametrize(
    "path",
    [
        *(("verdict", name) for name in FOUND),
        *(("goodput", name) for name in GOODPUT),
        *(("goodput", "lost", name) for name in ("startup", "straggler", "made up")),
        *(
            ("workers", 0, name)
            for name in ("step", "total_steps", "loss", "reported", "cause", "verdicts", "worker", "state")
        ),
        *(("workers", 0, "reported", name) for name in ("loss", "a", "n" * 10_000)),
        *((name,) for name in ("workers", "verdict", "goodput", "missing")),
    ],
    ids=lambda path: ".".join(map(str, path))[:40],
)
def test_no_answer_breaks_a_status(path: tuple[Any, ...], odd: Any) -> None:
    """Either it is refused, or the status that comes of it is one that the API server takes."""
    whole: Any = said() | {"verdict": dict(FOUND), "goodput": json.loads(json.dumps(GOODPUT))}
    place = whole
    for name in path[:-1]:
        place = place[name]
    place[path[-1]] = odd
    try:
        progress = TrainingProgress.from_status(whole, AT)
    except training_answer.PARSE_ERRORS:
        return
    scene = Scene().running()
    first = status_of(scene, progress)
    scene.now += 100
    second = status_of(
        scene, replace(progress, time_spent=progress.time_spent and replace(progress.time_spent, at=scene.now)), first
    )
    json.dumps(second, allow_nan=False)
    assert 0 <= second["step"] < 2**63
    assert 0 <= second["goodput"]["productiveSeconds"] <= 160
    assert len(json.dumps(second)) < 10_000


@pytest.mark.parametrize(
    "wrong",
    [
        {},
        {"workers": 1},
        said(step="x"),
        said(step=-1),
        said(step=float("inf")),
        said(loss="x"),
        said(reported=[1]),
        said() | {"verdict": {"worker": 1}},
        said() | {"verdict": FOUND | {"lag_share": float("nan")}},
        [],
        None,
    ],
)
def test_what_is_not_a_status_is_refused(wrong: Any) -> None:
    with pytest.raises(training_answer.PARSE_ERRORS):
        TrainingProgress.from_status(wrong, AT)


@pytest.mark.parametrize(
    ("done", "read"),
    [("0-1,3", {0, 1, 3}), ("0-999999", set()), ("0-99,99-0", set()), ("0-9999999999,9999999999-0", set())],
)
def test_a_few_last_words_name_no_more_workers_than_there_are(done: str, read: set[int]) -> None:
    summary = {"step": 1, "loss": None, "reported": {}, "verdict": None, "done": done}
    assert TrainingProgress.from_summary(summary, 4).done == read
