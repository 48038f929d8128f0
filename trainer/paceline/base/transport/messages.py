"""Typed payloads of control frames. Each package declares its own messages as subclasses of `Message`.

`frames.from_json` bounds a payload's size and elements first, and `parse` then checks it against the message's fields.
A field's name on the wire is part of `frames.WIRE_VERSION`, so a renamed field declares its old name.
"""

import reprlib
from typing import Annotated, Any, TypeVar

import msgspec

from paceline.base.json_text import Number
from paceline_core import bounds
from paceline_core.errors import ProtocolError

T = TypeVar("T")
MAX_OPTIMIZER_GROUPS = 64  # Optimizer groups in one script.
PROBLEM_LENGTH = 200  # Characters of a validation error, which may quote the payload.
Count = bounds.LongCount
Finite = bounds.Finite
Group = Annotated[int, msgspec.Meta(ge=0, lt=MAX_OPTIMIZER_GROUPS)]  # The index of an optimizer group.


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    """The payload of a control frame. A field that has its default value is not sent."""


class Hello(Message, frozen=True):
    """The first message on a connection: the opener's role, and the kind of connection (connections.py)."""

    role: str
    channel: str


class PeerError(Message, frozen=True):
    """An exception that a peer has raised. `kind` is the name of its class."""

    kind: str = ""
    message: str = "the peer reported an error"


class IdleAnswer(Message, frozen=True):
    """The control server's answer to an idle worker's report: the reason why the worker must exit, if it must."""

    exit: str | None


class ServerTime(Message, frozen=True):
    """The answer to CLOCK, as Unix time."""

    time: float


class JournalPart(Message, frozen=True):
    """Some of the entries that a worker sends to a replacement coordinator, and whether more follow."""

    entries: list[Any] = msgspec.field(name="told")
    more: bool


def parse(value: object, kind: type[T], name: str = "") -> T:
    """Convert decoded JSON to a message, or to any other type that msgspec supports. Raises ProtocolError."""
    try:
        return msgspec.convert(value, kind, str_keys=True, dec_hook=decode_number)
    except msgspec.ValidationError as error:
        name = name or (kind.__name__ if isinstance(kind, type) else "message")
        raise ProtocolError("bad_payload", f"malformed {name}: {str(error)[:PROBLEM_LENGTH]}") from None


def plain(message: object) -> Any:
    """Convert a message to the dictionaries, lists and scalars of JSON."""
    return msgspec.to_builtins(message, str_keys=True, enc_hook=_scalar)


def decode_number(_: type, value: Any) -> Number:
    """Convert a JSON value to a `Number`, as msgspec's hook. Raises ValueError."""
    if type(value) is float or value in ("nan", "inf", "-inf") or (type(value) is int and abs(value) < 1e308):
        return Number(value)
    raise ValueError(f"expected a number, but got {reprlib.repr(value)}")


def _scalar(value: object) -> object:
    """Convert an instance of a subclass of float, int or str, such as a NumPy float, to the built-in type."""
    for base in (float, int, str):
        if isinstance(value, base):
            return base(value)
    raise TypeError(f"a {type(value).__name__} cannot be sent as JSON")
