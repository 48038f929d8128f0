"""Read embedding tables from the servers' files, a few megabytes at a time and without torch.

Each server's file holds its stripes of every bank (table_layout.py) as `bank:weight`. In a checkpoint, it also holds
the optimizer's state in the same order of rows, such as `bank:sum`, and each table's count of updates as `bank:step`.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy
from numpy.typing import NDArray

from paceline.training.model import safetensors_files, table_layout
from paceline.training.model.safetensors_files import StoredTensor
from paceline.training.model.signature import ITEM_BYTES, Signature
from paceline.training.model.table_layout import STRIPE

WEIGHT = "weight"
STEP = "step"
SERVERS = "servers"
PIECE_BYTES = 8 << 20


def key(bank: int, column: str) -> str:
    """Return the name of a bank's weights or state in a file."""
    return f"{bank}:{column}"


def metadata(servers: int) -> dict[str, str]:
    """Return the metadata of each server's file."""
    return {SERVERS: str(servers)}


def stripe_bytes(stored: StoredTensor) -> int:
    """Return the size of one stripe of a stored column."""
    return STRIPE * stored.info.shape[1] * ITEM_BYTES[stored.info.dtype]


def read_stripes(stored: StoredTensor, first: int, count: int) -> NDArray[numpy.uint8]:
    """Return the bytes of consecutive stripes in a file, one stripe per row. Raises OSError or ValueError."""
    size = stripe_bytes(stored)
    if (first + count) * size > stored.info.nbytes:
        raise ValueError(f"{stored.path.name} lacks rows of {stored.info.name}")
    return numpy.fromfile(stored.path, numpy.uint8, count * size, offset=stored.start + first * size).reshape(
        count, size
    )


class StoredTables:
    """The tables of one optimizer group. `paths` are the files of all servers, in order.

    Raises OSError, or ValueError if a file is missing or malformed.
    """

    def __init__(self, signature: Signature, paths: Sequence[Path]) -> None:
        self._infos = signature.tables
        self._banks = table_layout.banks(signature)
        self._files = []
        for path in paths:
            tensors, stored = safetensors_files.contents(path)
            if stored != metadata(len(paths)):
                raise ValueError(
                    f"{path.name} was written by one of {stored.get(SERVERS)} servers, not of {len(paths)}"
                )
            self._files.append(tensors)

    def pieces(self, table: int) -> Iterator[bytes | memoryview]:
        """Yield a table's bytes. Raises OSError, or ValueError if rows are missing."""
        number, bank = next((number, bank) for number, bank in enumerate(self._banks) if table in bank.tables)
        servers = len(self._files)
        parts = [file.get(key(number, WEIGHT)) for file in self._files]
        if not parts or any(part is None or part.info.shape[0] != bank.shard_rows(servers) for part in parts):
            raise ValueError(f"the rows of {self._infos[table].name} on one of the servers are missing")
        size = STRIPE * bank.row_bytes
        count = max(1, PIECE_BYTES // size)
        stripes = bank.stripes_of(table)
        remaining = self._infos[table].nbytes
        for start in range(0, len(stripes), count):
            wanted = stripes[start : start + count]
            piece = numpy.empty((len(wanted), size), numpy.uint8)
            for ordinal, part in enumerate(filter(None, parts)):
                if own := table_layout.held(wanted, ordinal, servers):
                    piece[own.start - wanted.start :: servers] = read_stripes(part, own.start // servers, len(own))
            yield piece.reshape(-1)[:remaining].data
            remaining -= piece.size
