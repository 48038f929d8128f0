"""Limits on the values in a training's reports. msgspec checks them when it decodes, but not in a constructor."""

from typing import Annotated

from msgspec import Meta

MAX_WORKERS = 50_000
MAX_NAMES = 1000
MAX_COUNT = 2**53  # Larger integers are not exact in JSON.
GREATEST = 1e12  # Larger than any real clock or counter value in a training.

Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
Number = Annotated[float, Meta(ge=-GREATEST, le=GREATEST)]
Ranks = Annotated[tuple[Count, ...], Meta(max_length=MAX_WORKERS)]
