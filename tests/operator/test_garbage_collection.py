"""Full garbage collections scan only new objects, and scan all objects once an hour."""

import gc
import weakref
from collections.abc import Iterator

import pytest

from paceline_operator.garbage_collection import WHOLE_SECONDS, ShortCollections


class Cycle:
    """An object that refers to itself."""

    def __init__(self) -> None:
        self.own = self


@pytest.fixture
def clock() -> Iterator[list[float]]:
    """Install `ShortCollections` for one test and yield its fake clock."""
    now = [0.0]
    short = ShortCollections(lambda: now[0])
    gc.unfreeze()  # The collected tests are frozen.
    gc.callbacks.append(short)
    yield now
    gc.callbacks.remove(short)
    gc.freeze()


def test_survivors_of_a_collection_are_frozen_for_an_hour(clock: list[float]) -> None:
    lasting = Cycle()
    gc.collect()
    assert gc.get_freeze_count() > 1000
    seen = weakref.ref(lasting)
    del lasting
    gc.collect()
    assert seen() is not None, "it was there before"
    young = weakref.ref(Cycle())
    gc.collect()
    assert young() is None
    clock[0] = WHOLE_SECONDS
    gc.collect()
    gc.collect()
    assert seen() is None
    assert gc.get_freeze_count() > 1000


def test_young_generation_collections_freeze_nothing(clock: list[float]) -> None:
    gc.collect(0)
    gc.collect(1)
    assert gc.get_freeze_count() == 0
