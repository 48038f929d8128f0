"""A pod's relay follows its ranks' logs, and nothing that goes wrong in it reaches the command."""

import pytest

from paceline.diagnosis.observe.ends import CommandEnd
from paceline.diagnosis.observe.settings import Settings
from paceline.launch.command.relay import Relay
from paceline.launch.ranks.pod_logs import Group, PodLogs
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import TrainingSpec
from tests.support.observed_jobs import write_ranks
from tests.support.runs import command_manifest

OBSERVER = "0000000a"


@pytest.fixture
def settings(tmp_path):
    return Settings(str(tmp_path), OBSERVER, "test", 60)


def test_logs_are_read_once_in_order_and_earlier_ones_are_removed(tmp_path, settings):
    logs = PodLogs(settings)
    write_ranks(tmp_path, OBSERVER, [2, 3], 4)
    write_ranks(tmp_path, OBSERVER, [0], 2, previous=1)
    read = [(each.group, each.rank, len(each.record.steps)) for each in logs.read()]
    first, second = Group(1, 4), Group(2, 2)
    assert read == [(first, 2, 30), (first, 2, 0), (first, 3, 30), (first, 3, 0), (second, 0, 30), (second, 0, 0)]
    assert list(logs.read()) == []
    assert [path.name for path in (tmp_path / "attempts").iterdir()] == ["2"]


def test_error_in_the_relay_is_one_warning(tmp_path, settings, monkeypatch, capsys):
    monkeypatch.setattr(Relay, "_serve", lambda _: 1 / 0)
    spec = TrainingSpec.model_validate(command_manifest(["true"])["spec"])
    relay = Relay(
        ProcessSettings(Role.WORKER, 0, "test", "0" * 32, spec, ("127.0.0.1:1",)), settings, tmp_path / "probe"
    )
    relay.start()
    assert relay.finish(CommandEnd(0), 60).explanation is None
    (line,) = capsys.readouterr().err.splitlines()
    assert "the command continues without being measured: ZeroDivisionError" in line
