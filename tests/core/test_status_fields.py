"""One declaration gives a status field its schema, its reader and its writer."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

import pytest

from paceline_core.reporting import status_fields
from paceline_core.reporting.status_fields import InStatus, Time


@dataclass(frozen=True)
class Save:
    end_time: Annotated[Time, "When it ended."]
    size: Annotated[int, "Its size.", InStatus(name="bytes", always=True)] = 0


@dataclass(frozen=True)
class Saves:
    saves: Annotated[tuple[Save, ...], "All saves."] = ()
    seconds: Annotated[Mapping[str, float], "By phase."] = field(default_factory=dict)
    last_step: Annotated[int | None, "The last step."] = None
    is_cached: bool = False


@pytest.mark.parametrize(
    ("record", "written"),
    [
        (Saves(), {}),
        (Saves(last_step=0), {"lastStep": 0}),
        (Saves(seconds={"copy": 0.5}), {"seconds": {"copy": 0.5}}),
        (Saves((Save(60.0),)), {"saves": [{"endTime": "1970-01-01T00:01:00Z", "bytes": 0}]}),
    ],
)
def test_record_is_written_without_its_defaults_and_read_back(record: Saves, written: dict) -> None:
    assert status_fields.write(record) == written
    assert status_fields.read(Saves, written) == record


def test_other_keys_and_fields_are_ignored() -> None:
    assert status_fields.read(Saves, {"newer": 1, "isCached": True, "lastStep": None}) == Saves()
    assert status_fields.write(Saves(is_cached=True)) == {}


def test_fields_that_are_always_written_are_required() -> None:
    assert "required" not in status_fields.schema_of(Saves)
    assert status_fields.schema_of(Save) == {
        "type": "object",
        "properties": {
            "endTime": {"type": "string", "description": "When it ended.", "format": "date-time"},
            "bytes": {"type": "integer", "description": "Its size."},
        },
        "required": ["endTime", "bytes"],
    }
