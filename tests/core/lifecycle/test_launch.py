"""The launch contract round-trips through environment variables."""

import pytest

from paceline_core.errors import LaunchError
from paceline_core.lifecycle.launch import ProcessSettings, Role, replicas
from paceline_core.lifecycle.slowdown import Slowdown
from paceline_core.spec import TrainingSpec

SPEC = TrainingSpec.model_validate(
    {
        "topology": "ParameterServer",
        "parameterServer": {"replicas": 2, "strategy": "Asynchronous"},
        "workers": {"replicas": 3, "template": {"spec": {"containers": [{"name": "trainer", "command": ["x"]}]}}},
    }
)
LAUNCH = ProcessSettings(Role.WORKER, 2, "t", "ab" * 16, SPEC, ("a:1", "b:2"), tls="/x", slowdown="30ms")


def test_environment_round_trip() -> None:
    assert ProcessSettings.from_environment(LAUNCH.to_environment()) == LAUNCH


def test_launch_is_none_outside_a_training() -> None:
    assert ProcessSettings.from_environment({"PATH": "/bin"}) is None


@pytest.mark.parametrize("change", [{"PACELINE_TRAINING_ID": "zz"}, {"PACELINE_ROLE": "boss"}, {"PACELINE_SPEC": "{"}])
def test_malformed_environment_is_rejected(change: dict[str, str]) -> None:
    with pytest.raises(LaunchError, match="PACELINE"):
        ProcessSettings.from_environment(LAUNCH.to_environment() | change)


def test_missing_variable_is_named_in_the_error() -> None:
    environment = LAUNCH.to_environment()
    del environment["PACELINE_SERVERS"]
    with pytest.raises(LaunchError, match="PACELINE_SERVERS"):
        ProcessSettings.from_environment(environment)


def test_replicas_lists_servers_then_workers() -> None:
    assert [f"{role}-{i}" for role, i in replicas(SPEC)] == ["ps-0", "ps-1", "worker-0", "worker-1", "worker-2"]


@pytest.mark.parametrize(("text", "expected"), [("30ms", (0.03, 1)), ("0.5s", (0.5, 1)), ("10x", (0, 10))])
def test_slowdown_is_parsed(text: str, expected: tuple[float, float]) -> None:
    assert (Slowdown.parse(text).seconds, Slowdown.parse(text).factor) == expected


@pytest.mark.parametrize("text", ["", "ms", "0.5x", "-3ms", "fast"])
def test_invalid_slowdown_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a slowdown"):
        Slowdown.parse(text)
