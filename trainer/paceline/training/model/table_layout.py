"""Assign the rows of embedding tables to servers. The layout depends only on the signature and the number of servers.

An optimizer's tables that have the same width, dtype and parameter group form a *bank*, so that one operation serves
them all. A bank numbers its tables' rows consecutively, and each table starts a new *stripe* of 256 rows. Stripe `s`
belongs to server `s % servers`, which spreads the frequent ids of a sorted vocabulary over all servers.

Dealing out single rows would need a seed for each, or every server would have to generate the whole table.
"""

from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

import numpy
from numpy.typing import NDArray

from paceline.training.model.signature import ITEM_BYTES, Signature

STRIPE_BITS = 8
STRIPE = 1 << STRIPE_BITS  # Rows. This is part of the checkpoint format.
Ids = NDArray[numpy.int64]


@dataclass(frozen=True)
class Bank:
    """A group of tables with the same width and dtype, whose rows are numbered together.

    `tables` are their indices in the signature.
    """

    width: int
    dtype: str
    group: int
    tables: tuple[int, ...]
    first_stripes: tuple[int, ...]  # Of each table, followed by the bank's number of stripes.

    @property
    def row_bytes(self) -> int:
        """Return the size of one row."""
        return self.width * ITEM_BYTES[self.dtype]

    def stripes_of(self, table: int) -> range:
        """Return the stripes of a table, given its index in the signature."""
        position = self.tables.index(table)
        return range(self.first_stripes[position], self.first_stripes[position + 1])

    def shard_rows(self, servers: int) -> int:
        """Return the number of rows that each server holds, including unused padding rows."""
        return -(-self.first_stripes[-1] // servers) * STRIPE

    def keys(self, rows: Ids, servers: int) -> Ids:
        """Return `server * shard_rows + row on that server` for each of the bank's rows."""
        if servers == 1:
            return rows
        local, server = numpy.divmod(rows >> STRIPE_BITS, servers)
        keys: Ids = server * self.shard_rows(servers) + (local << STRIPE_BITS) + (rows & (STRIPE - 1))
        return keys


class Groups(NamedTuple):
    """Keys grouped by value. `order[starts[i] : starts[i + 1]]` are the positions of `unique[i]`, ascending."""

    unique: Ids
    order: Ids
    starts: Ids

    def inverse(self) -> Ids:
        """Return the position in `unique` of each key."""
        steps = numpy.zeros(len(self.order), numpy.int64)
        steps[self.starts[1:]] = 1
        inverse = numpy.empty_like(steps)
        inverse[self.order] = steps.cumsum()
        return inverse


def banks(signature: Signature) -> list[Bank]:
    """Return the banks of an optimizer's tables."""
    members: dict[tuple[int, str, int], list[int]] = {}
    for index, (info, group) in enumerate(zip(signature.tables, signature.table_groups, strict=True)):
        members.setdefault((info.shape[1], info.dtype, group), []).append(index)
    return [
        Bank(*kind, tuple(tables), (0, *accumulate(-(-signature.tables[index].shape[0] // STRIPE) for index in tables)))
        for kind, tables in members.items()
    ]


def held(stripes: range, ordinal: int, servers: int) -> range:
    """Return the stripes in `stripes` that a server holds. It keeps stripe `s` at position `s // servers`."""
    return stripes[(ordinal - stripes.start) % servers :: servers]


def grouped(keys: Ids) -> Groups:
    """Group keys, which must not be negative."""
    bits = len(keys).bit_length()
    if int(keys.max(initial=0)).bit_length() + bits < 64:  # Sorting numbers is several times faster than argsort.
        packed = (keys << bits) | numpy.arange(len(keys))
        packed.sort()
        order = packed & ((1 << bits) - 1)
        ordered = packed >> bits
    else:
        order = keys.argsort(kind="stable")
        ordered = keys[order]
    is_first = numpy.ones(len(keys), bool)
    numpy.not_equal(ordered[1:], ordered[:-1], out=is_first[1:])
    starts = numpy.flatnonzero(is_first)
    return Groups(ordered[starts], order, starts)
