"""The restart decisions that the operator and `paceline run` share, and where the two differ."""

import pytest

from paceline_core import errors
from paceline_core.lifecycle import restart_policy


@pytest.mark.parametrize(
    ("kind", "permanent_in_cluster", "permanent_locally", "counted_in_cluster", "counted_locally"),
    [
        ("ValueError", False, True, True, True),
        ("StoreRefused", False, True, True, True),
        ("ModelMismatch", True, True, True, True),
        ("WorkerQuarantined", False, True, True, True),
        ("PlaceTaken", False, True, False, True),
        ("BatchNeeded", False, False, False, False),
    ],
)
def test_errors_are_classified_as_permanent_or_counted(
    kind: str, permanent_in_cluster: bool, permanent_locally: bool, counted_in_cluster: bool, counted_locally: bool
) -> None:
    assert restart_policy.is_permanent(kind, retry_errors=True) is permanent_in_cluster
    assert restart_policy.is_permanent(kind, retry_errors=False) is permanent_locally
    assert restart_policy.is_counted(kind, count_disruptions=False) is counted_in_cluster
    assert restart_policy.is_counted(kind, count_disruptions=True) is counted_locally


@pytest.mark.parametrize("kind", restart_policy.PERMANENT)
def test_permanent_kinds_are_paceline_errors(kind: str) -> None:
    assert issubclass(getattr(errors, kind), errors.PacelineError)
