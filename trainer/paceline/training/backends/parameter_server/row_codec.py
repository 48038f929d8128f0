"""The payloads of PULL and ROWS. Ids are the rows' positions in a server's part of a bank, ascending and distinct.

    PULL                 the number of ids in each bank | the ids
    ROWS to a server     the number of ids in each bank | 1 for each table with a gradient, else 0 | the ids | the rows
    ROWS to a worker     the server's seconds, as a float64 | the rows

CHANGED_ROWS has the payload of ROWS to a server.

Counts and ids are int64. On the way to a server, each bank's rows are padded to a multiple of 8 bytes.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy
import torch
from numpy.typing import NDArray

from paceline.training.model.table_layout import Bank, Ids
from paceline.training.model.tensor_bytes import memory
from paceline_core.errors import ProtocolError

MAX_BYTES = 1 << 30  # Of the ids and rows in one request or reply.
WORD = 8  # Bytes.
SECONDS = struct.Struct("<d")
Buffer = NDArray[numpy.uint8]


class Rows(NamedTuple):
    """Some rows of one bank (a group of tables with the same width and dtype), or their gradients."""

    ids: Ids
    values: torch.Tensor


class RowPush(NamedTuple):
    """One worker's gradients for one server, by bank, and whether each table has any on some server."""

    banks: Sequence[Rows]
    has_gradient: NDArray[numpy.bool_]


def pull_limit(banks: Sequence[Bank], servers: int) -> int:
    """Return the size of the largest valid PULL."""
    return min(MAX_BYTES, sum(WORD + WORD * bank.shard_rows(servers) for bank in banks))


def push_limit(banks: Sequence[Bank], servers: int) -> int:
    """Return the size of the largest valid ROWS to a server."""
    sizes = (WORD * (2 + len(bank.tables)) + (WORD + bank.row_bytes) * bank.shard_rows(servers) for bank in banks)
    return min(MAX_BYTES, sum(sizes))


def rows_bytes(banks: Sequence[Bank], ids: Sequence[Ids]) -> list[int]:
    """Return the size of each bank's rows."""
    return [len(own) * bank.row_bytes for bank, own in zip(banks, ids, strict=True)]


def encode_pull(ids: Sequence[Ids]) -> list[memoryview]:
    """Return the payload of a PULL."""
    return [_words([[len(own) for own in ids], *ids])]


def encode_push(push: RowPush) -> list[memoryview]:
    """Return the payload of ROWS to a server, which refers to the rows' memory."""
    ids = [rows.ids for rows in push.banks]
    pieces = [_words([[len(own) for own in ids], push.has_gradient, *ids])]
    for rows in push.banks:
        pieces += [memory(rows.values), memoryview(bytes(-rows.values.nbytes % WORD))]
    return pieces


def decode_pull(data: Buffer, banks: Sequence[Bank], servers: int) -> list[Ids]:
    """Return the requested ids of each bank. Raises ProtocolError."""
    ids, end = _ids(data, banks, servers, skipped=0)
    if end != len(data):
        raise ProtocolError("bad_size", "the PULL has more bytes than its ids")
    if sum(rows_bytes(banks, ids)) > MAX_BYTES:
        raise ProtocolError("too_large", f"the PULL requests more than {MAX_BYTES} bytes of rows")
    return ids


def decode_push(data: Buffer, banks: Sequence[Bank], servers: int) -> RowPush:
    """Return a push whose rows are views of `data`. Raises ProtocolError."""
    tables = sum(len(bank.tables) for bank in banks)
    ids, start = _ids(data, banks, servers, skipped=tables)
    sizes = rows_bytes(banks, ids)
    expected = start + sum(size + -size % WORD for size in sizes)
    if len(data) != expected:
        raise ProtocolError("bad_size", f"a ROWS frame has {len(data)} bytes, but its ids need {expected}")
    found = []
    for bank, own, size in zip(banks, ids, sizes, strict=True):
        found.append(Rows(own, as_rows(data[start : start + size], bank)))
        start += size + -size % WORD
    return RowPush(found, data[WORD * len(banks) : WORD * (len(banks) + tables)].view(numpy.int64) != 0)


def as_rows(data: Buffer, bank: Bank) -> torch.Tensor:
    """View bytes as embedding rows, with the width and dtype of this group of tables."""
    dtype = getattr(torch, bank.dtype)
    if not len(data):
        return torch.empty(0, bank.width, dtype=dtype, device="cpu")
    return torch.frombuffer(data, dtype=dtype).view(-1, bank.width)


def _words(parts: Sequence[Sequence[int] | NDArray[numpy.generic]]) -> memoryview:
    return numpy.concatenate(parts, dtype=numpy.int64).data.cast("B")


def _ids(data: Buffer, banks: Sequence[Bank], servers: int, skipped: int) -> tuple[list[Ids], int]:
    """Return copies of each bank's ids, which follow the counts and `skipped` more words, and where their bytes end."""
    words = data[: len(data) // WORD * WORD].view(numpy.int64)
    counts = words[: len(banks)].tolist()
    start = len(banks) + skipped
    if start + sum(counts) > len(words) or min(counts) < 0:
        raise ProtocolError("bad_size", "the frame has fewer ids than it counts")
    found = []
    for bank, count in zip(banks, counts, strict=True):
        ids = words[start : start + count].copy()
        if count and (ids[0] < 0 or ids[-1] >= bank.shard_rows(servers) or (ids[1:] <= ids[:-1]).any()):
            raise ProtocolError("bad_payload", "the frame's ids are out of range, repeated or out of order")
        found.append(ids)
        start += count
    return found, WORD * start
