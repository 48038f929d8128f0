"""Whole runs with checkpoints on a real S3 server: restarts, a change of topology and an outage."""

import logging
import os
import re
import threading
import time
from pathlib import Path

import pytest
from safetensors.torch import load_file

from paceline import cli
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.checkpoint.storage.lookup import place_of
from tests.support.runs import Outcome, Reference, Run, damage
from tests.support.s3 import S3Server
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import CHECKPOINT, SCRIPT, STEPS, seen, to_the_end
from tests.support.trainer.object_store import proxy
from tests.support.trainer.restarts import PLATEAU
from tests.support.trainer.saving import CHECKPOINT as OFTEN
from tests.support.trainer.saving import equal, train, weights

pytestmark = pytest.mark.slow  # each is a few runs of a dozen seconds
OUTAGE_SECONDS = float(os.environ.get("PACELINE_OUTAGE_SECONDS", "15"))
DIES = edited(
    SCRIPT,
    {
        "time.sleep(60)": "os.kill(os.getpid(), 9)",
        "if stop == step and": 'if stop == step and not os.path.exists(os.environ["SEEN"] + "-stopped") and',
        "for epoch in range(3):": f"{PLATEAU}\nfor epoch in range(3):",
    },
)  # so that no worker is replaced alone


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> dict[str, Outcome]:
    return {strategy: to_the_end(reference, strategy) for strategy in ("Synchronous", "AllReduce")}


@pytest.fixture
def place(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> str:
    for name, value in (s3_server.environment() | {"SEEN": str(tmp_path / "seen"), "STOP": "1:21"}).items():
        monkeypatch.setenv(name, value)
    return f"s3://{s3_server.bucket()}/trainings"


@pytest.mark.parametrize(("strategy", "other"), [("Synchronous", "AllReduce"), ("AllReduce", "Synchronous")])
@pytest.mark.sweep_except("Synchronous-AllReduce")
def test_both_topologies_resume_from_object_store(
    run: Run,
    place: str,
    undisturbed: dict[str, Outcome],
    s3_server: S3Server,
    tmp_path: Path,
    strategy: str,
    other: str,
    capfd: pytest.CaptureFixture[str],
) -> None:
    settings = {**CHECKPOINT, "to": place}
    outcome = run(DIES, strategy=strategy, servers=2, checkpoint=settings)
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == undisturbed[strategy].result["weights_sha256"], outcome.output
    (restart,) = outcome.result["restarts"]
    assert f"All processes restart from the checkpoint of step {restart['step']}" in outcome.output
    assert not (outcome.folder / "checkpoints").exists()
    assert "has checkpoints of another run: resume from them" in run(DIES, servers=2, checkpoint=settings).output

    kept = place_of(f"{place}/test")
    newest, *_, oldest = kept.complete()
    damage(s3_server.folder / newest.absolute.removeprefix("s3://") / "ps-1.0.optimizer.safetensors")
    for file in (tmp_path / "seen-0", tmp_path / "seen-1"):
        file.unlink()
    taken = run(DIES, "--resume", str(oldest), strategy=other, servers=3)
    assert taken.code == 0, taken.output
    assert taken.result["resumed_from"] == str(oldest)
    assert same(taken, undisturbed[strategy])
    for rank in (0, 1):
        assert seen(tmp_path, rank) == seen(undisturbed[strategy].folder.parent, rank)[step_of(oldest) :]
    auto = run(DIES, strategy=strategy, servers=3, checkpoint={**settings, "resume": "Auto"})
    assert auto.code == 0, auto.output
    assert f"CheckpointSkipped: {newest}/ps-1.0.optimizer.safetensors: is corrupt" in auto.output
    assert auto.result["weights_sha256"] == undisturbed[strategy].result["weights_sha256"]
    assert auto.result["version"] == STEPS
    shown_and_exported(kept, oldest, tmp_path, capfd)


def step_of(place: CheckpointLocation) -> int:
    return int(place.name.rpartition("-")[2])


def same(one: Outcome, other: Outcome) -> bool:
    """Return True if the final weights are equal up to rounding."""
    left, right = (load_file(outcome.folder / "weights.safetensors") for outcome in (one, other))
    return all(float((left[name].double() - right[name].double()).abs().max()) < 1e-6 for name in left)


def shown_and_exported(
    kept: CheckpointLocation, oldest: CheckpointLocation, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for command in ("list", "show", "verify"):
        assert cli.main(["checkpoint", command, str(kept)]) == 0
    assert f"{oldest}: verified" in capfd.readouterr().out
    exported = tmp_path / "exported.safetensors"
    assert cli.main(["checkpoint", "export", str(oldest), str(exported)]) == 0
    assert load_file(exported)


@pytest.mark.timeout(120 + 2 * OUTAGE_SECONDS)
def test_training_continues_through_store_outage(
    s3_server: S3Server,
    place: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    (plain,) = weights(tmp_path / "plain", lambda worker: train(worker, 80))
    caplog.set_level(logging.INFO, "paceline")
    away, back_at, held = threading.Event(), [0.0], list[int]()
    with proxy(s3_server, lambda *_: 503 if away.is_set() else None) as relay:
        monkeypatch.setenv("AWS_ENDPOINT_URL", relay.endpoint)
        root = CheckpointLocation(f"s3://{s3_server.bucket()}", timeout=0.0)
        kept = root.inside("test")

        def saved(step: int) -> bool:
            """Return True if this step or a later one has a checkpoint."""
            return any(int(found.name[5:]) >= step for found in kept.complete())

        def waited() -> int:
            """Return the step that was being saved when the outage began."""
            return int(re.findall(r"the checkpoint of step (\d+) is still being written", caplog.text)[-1])

        def ready(step: int) -> bool:
            """Start the outage after the first checkpoint, and end it 40 steps later."""
            if step == 9:
                return saved(2)
            if step == 10:
                back_at[0] = back_at[0] or time.monotonic() + OUTAGE_SECONDS
                away.set()
            if step == 30:
                return time.monotonic() > back_at[0] - OUTAGE_SECONDS / 2
            if step == 50:
                if time.monotonic() < back_at[0] or "retrying for up to" not in caplog.text:
                    return False
                held.append(waited())
                away.clear()
            if step == 60:
                return saved(held[0])
            if step == 79:
                return saved(held[0] + 1)
            return True

        saves = {**OFTEN, "to": root.url}
        (saving,) = weights(tmp_path / "saving", lambda worker: train(worker, 80, ready=ready), checkpoint=saves)
        found = lookup.newest(kept)
    assert equal(saving, plain)
    assert "test/step-" in caplog.text
    assert "the store returned 503; retrying for up to" in caplog.text
    assert found is not None
    assert found[1].step > held[0], "it is saved again"
