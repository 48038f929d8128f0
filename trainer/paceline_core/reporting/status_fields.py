"""Declare a field of a training's status once, in a dataclass, to get its CRD schema, its reader and its writer.

    @dataclass(frozen=True)
    class SlowPod:
        uid: Annotated[str, "Its pod."]
        since: Annotated[Time, "When it was first reported."]

A field without a description is not in the status. A field that has its default value is left out of it. A field that
is always written is required in the schema, because users can edit a status and the operator reads it back. The API
server enforces the schema, so `read` checks nothing.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields
from datetime import datetime
from enum import StrEnum
from functools import cache
from types import UnionType
from typing import Annotated, Any, NamedTuple, TypeVar, Union, cast, get_args, get_origin

from msgspec import Meta
from pydantic.alias_generators import to_camel

from paceline_core.reporting import timestamps

Schema = dict[str, Any]
Convert = Callable[[Any], Any]
Record = TypeVar("Record")
SCALARS = {str: "string", int: "integer", float: "number", bool: "boolean"}


@dataclass(frozen=True, eq=False)
class InStatus:
    """The options of a field in the status, for its annotation."""

    name: str = ""  # By default, the field's name in camel case.
    always: bool = False  # The field is written even if it has its default value.
    schema: Schema = field(default_factory=dict)  # More keywords, such as `pattern`.


class StoredAs(NamedTuple):
    """The annotation of a value that has another type in the status, with the conversions from and to that type."""

    annotation: Any
    read: Convert
    write: Convert


ALWAYS = InStatus(always=True)
Timestamp = Annotated[str, InStatus(schema={"format": "date-time"})]
# Seconds since the epoch, which the status rounds up to whole seconds.
Time = Annotated[float, StoredAs(Timestamp, lambda text: datetime.fromisoformat(text).timestamp(), timestamps.text)]
# The same with milliseconds.
ExactTime = Annotated[float, Meta(ge=0, le=1e11), StoredAs(Timestamp, timestamps.seconds_or_zero, timestamps.exact)]


def keyed_by(key: str) -> Schema:
    """Return the keywords of a list in which no two items have the same value of `key`."""
    return {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]}


def schema_of(record_type: type) -> Schema:
    """Return the OpenAPI schema of a dataclass."""
    stored = _fields(record_type)
    required = [each.key for each in stored if each.default is MISSING]
    properties = {each.key: each.form.schema for each in stored}
    return {"type": "object", "properties": properties} | ({"required": required} if required else {})


def read(record_type: type[Record], value: Mapping[str, Any]) -> Record:
    """Parse a dataclass from a status or a part of one. Other keys are ignored."""
    present = (each for each in _fields(cast(type, record_type)) if each.is_read and value.get(each.key) is not None)
    return record_type(**{each.name: each.form.read(value[each.key]) for each in present})


def write(record: object) -> dict[str, Any]:
    """Serialize a dataclass for the status, in the order of its fields."""
    values = ((each, getattr(record, each.name)) for each in _fields(cast(type, type(record))))
    return {each.key: each.form.write(value) for each, value in values if value != each.default}


class _Form(NamedTuple):
    """The form of one type in the status."""

    schema: Schema
    read: Convert = lambda value: value
    write: Convert = lambda value: value


class _Field(NamedTuple):
    """One stored field of a dataclass."""

    name: str
    key: str
    form: _Form
    default: object  # The value that is left out, or MISSING if the field is always written.
    is_read: bool  # False if the dataclass computes it.


@cache
def _fields(record_type: type) -> list[_Field]:
    found = []
    for each in fields(record_type):
        notes: Sequence[object] = getattr(each.type, "__metadata__", ())
        if any(isinstance(note, str) for note in notes):
            stored = notes[-1] if isinstance(notes[-1], InStatus) else InStatus()
            default = each.default if each.default_factory is MISSING else each.default_factory()
            key = stored.name or to_camel(each.name)
            found.append(_Field(each.name, key, _form(each.type), MISSING if stored.always else default, each.init))
    return found


def _form(annotation: Any) -> _Form:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Annotated:
        return _annotated_form(*arguments)
    if origin in (Union, UnionType):  # `X | None`, whose None is left out.
        return _form(arguments[0])
    if origin is tuple:
        item = _form(arguments[0])
        return _Form(
            {"type": "array", "items": item.schema},
            lambda values: tuple(map(item.read, values)),
            lambda values: list(map(item.write, values)),
        )
    if origin is Mapping:
        item = _form(arguments[1])
        return _Form(
            {"type": "object", "additionalProperties": item.schema},
            lambda values: {key: item.read(value) for key, value in values.items()},
            lambda values: {key: item.write(value) for key, value in values.items()},
        )
    if issubclass(annotation, StrEnum):
        return _Form({"type": "string", "enum": list(map(str, annotation))}, annotation, str)
    if annotation in SCALARS:
        return _Form({"type": SCALARS[annotation]})
    return _Form(schema_of(annotation), lambda value: read(annotation, value), write)


def _annotated_form(base: Any, *notes: str | InStatus | StoredAs | Meta) -> _Form:
    """Return the form of `Annotated[base, *notes]`. Each note applies to the type with the notes before it."""
    if not notes:
        return _form(base)
    *earlier, note = notes
    if isinstance(note, StoredAs):
        inner = _form(note.annotation)
        return _Form(
            inner.schema, lambda value: note.read(inner.read(value)), lambda value: inner.write(note.write(value))
        )
    form = _annotated_form(base, *earlier)
    if isinstance(note, Meta):  # These bounds apply where the type is decoded from JSON.
        return form
    if isinstance(note, InStatus):
        return form._replace(schema=form.schema | note.schema)
    return form._replace(schema={"type": form.schema["type"], "description": note} | form.schema)
