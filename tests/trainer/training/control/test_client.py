"""Each step report is delivered once, however long server 0 was unreachable."""

import csv
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.training.control import client
from paceline_core.lifecycle.timeouts import Timeouts
from tests.support import checkpoint_folder
from tests.support.inprocess import Served, Trainee
from tests.support.runs import eventually

SAVES = {"everySteps": 3}


@pytest.mark.parametrize("kept", [client.MAX_UNSENT, 4])
def test_unsent_reports_are_delivered_after_reconnect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, kept: int
) -> None:
    monkeypatch.setattr(client, "MAX_UNSENT", kept)
    served = Served(tmp_path, checkpoint=SAVES)
    trainee = Trainee(served.address, checkpoint=SAVES, timeouts=Timeouts(reconnect=0.0))
    reporter = trainee.session.reporter
    connection = trainee.session.control._connection
    here, connection._launch = connection._launch, replace(connection._launch, servers=("127.0.0.1:1",))
    assert connection._channel is not None
    connection._channel.end()
    trainee.steps(range(3))
    trainee.session.control.send_snapshot(3, b"state")
    eventually(lambda: "cannot reach ps-0" in caplog.text and not reporter._rows)
    trainee.steps(range(3, 5))
    eventually(lambda: not reporter._rows)
    assert checkpoint_folder.complete(tmp_path / "checkpoints") == []
    connection._launch = here
    eventually(lambda: len(checkpoint_folder.complete(tmp_path / "checkpoints")) == 1)
    trainee.weights()
    served.thread.join(30)
    assert not served.thread.is_alive()
    assert served.error is None
    with (tmp_path / "steps.csv").open() as file:
        steps = [int(row["step"]) for row in csv.DictReader(file)]
    assert steps == [1, 2, 3, 4, 5][-len(steps) :]
    assert (len(steps) == 5) == (kept > 4), "of too many the newest"


@pytest.mark.parametrize("resumed_step", [0, 2])
def test_script_recounting_steps_after_resume_is_warned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, resumed_step: int
) -> None:
    """Such a script repeats all its steps, which would otherwise lengthen the training unnoticed."""
    trainee = Trainee(Served(tmp_path).address)
    trainee.session.reporter._declared_steps = 4
    if resumed_step:
        trainee.session.control.resumed_at(resumed_step)
        trainee.session.number = resumed_step
    warnings = []
    for steps in (range(resumed_step, 4), range(4, 6)):
        trainee.steps(steps)
        warnings.append(caplog.text.count("counts its own steps"))
    trainee.weights()
    assert warnings == [0, bool(resumed_step)]
