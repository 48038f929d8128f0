"""One control plane for all tests of this folder."""

from collections.abc import Iterator

import pytest

from tests.control_plane import control_plane
from tests.control_plane.control_plane import ControlPlane


@pytest.fixture(scope="session")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """A control plane without trainings."""
    why = control_plane.missing()
    if why is not None:
        pytest.skip(why)
    with ControlPlane(tmp_path_factory.mktemp("control-plane")) as started:
        yield started
