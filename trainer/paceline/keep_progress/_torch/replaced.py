"""Replace attributes of an object, a class or a module for a while."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any


@contextmanager
def replaced(owner: object, **attributes: Any) -> Iterator[None]:
    """Set attributes within the block. Afterwards, an instance has its class's methods again."""
    before = {name: value for name, value in vars(owner).items() if name in attributes}
    for name, value in attributes.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name in attributes:
            setattr(owner, name, before[name]) if name in before else delattr(owner, name)


def wrapped(owner: object, **wrappers: Callable[..., Any]) -> AbstractContextManager[None]:
    """Wrap those of these methods that an object has, within the block. A wrapper's first argument is the original."""
    present = {name: each for name, each in wrappers.items() if hasattr(owner, name)}
    return replaced(owner, **{name: _Wrapper(each, getattr(owner, name)) for name, each in present.items()})


@contextmanager
def raising_at_end(*functions: tuple[object, str]) -> Iterator[None]:
    """Raise the first error of these functions only after the block, whose later collectives other ranks wait in."""
    errors = []

    def call(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        try:
            original(*arguments, **keywords)
        except Exception as error:
            errors.append(error)

    with ExitStack() as stack:
        for owner, name in functions:
            stack.enter_context(wrapped(owner, **{name: call}))
        yield
    if errors:
        raise errors[0]


class _Wrapper(partial):  # type: ignore[type-arg]
    """A wrapped method. A copy of its object, as a loader's process gets one, has the original method instead."""

    def __reduce__(self) -> tuple[Any, ...]:
        (original,) = self.args
        return partial, (original.__func__, original.__self__) if inspect.ismethod(original) else (original,)


def do_nothing(*_: object, **__: object) -> None:
    """Stand in for a method that must not run."""
