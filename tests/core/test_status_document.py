"""The type of /status reads the documents of other releases, and writes the same keys."""

import json
from pathlib import Path

import pytest

from paceline_core.status import Status

FIXTURES = Path(__file__).parents[1] / "releases/fixtures"


def leaves(value, path=()):
    if value and isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(item, (*path, key))
    else:
        yield path, value


@pytest.mark.parametrize("name", sorted(str(path.relative_to(FIXTURES)) for path in FIXTURES.rglob("status.json")))
def test_released_status_keeps_every_key_and_value(name):
    released = json.loads((FIXTURES / name).read_text())
    written = json.loads(json.dumps(Status.from_json(released).to_json()))
    assert dict(leaves(released)).items() <= dict(leaves(written)).items()


def test_unknown_state_and_whole_float_are_read():
    (worker,) = Status.from_json({"workers": [{"worker": 0, "state": "newer", "total_steps": 330.0}]}).workers
    assert (worker.state, worker.total_steps) == ("newer", 330)


def test_invalid_field_gets_its_default():
    status = Status.from_json({"workers": [{"worker": 0}], "version": 3, "stall": 7})
    assert (status.version, status.stall) == (3, None)


@pytest.mark.parametrize("field", Status.ESSENTIAL)
def test_invalid_essential_field_is_an_error(field):
    with pytest.raises(ValueError, match=f"^{field}: "):
        Status.from_json({"workers": [{"worker": 0}], field: 7})
