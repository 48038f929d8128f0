"""Measure a machine's room for a staged save, and move such a save to the volume."""

from __future__ import annotations

import os
import shutil
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from paceline.base import cgroups
from paceline.base.files import mounts
from paceline.keep_progress import checkpoint_files
from paceline.keep_progress.save_schedule import Room

SPARED_DISK = 0.2  # The kubelet evicts pods from a node with less than 10 or 15% of its disk free.
CHUNK_BYTES = 8 << 20


def room(folders: Iterable[str], may_use_disk: bool, volume: Path) -> Room:
    """Return this machine's free bytes, with the folders in memory first. Raises OSError."""
    lines = mounts.mount_lines()
    staging = []
    for folder in (each for each in folders if os.access(each, os.W_OK)):
        path = Path(os.path.realpath(folder))
        is_memory = " - tmpfs " in next((lines[str(each)] for each in (path, *path.parents) if str(each) in lines), "")
        total, _, free = shutil.disk_usage(folder)
        if is_memory or may_use_disk:
            staging.append((folder, free - (0 if is_memory else SPARED_DISK * total), is_memory))
    memory = cgroups.MemoryLimits(cgroups.ROOT).room()
    free_volume = shutil.disk_usage(volume).free if os.access(volume, os.W_OK) else 0
    return Room(sys.maxsize if memory is None else memory, free_volume, sorted(staging, key=lambda each: not each[2]))


def write_durably(write: Callable[[str], object], file: Path, canceled: threading.Event) -> None:
    """Have a function write a file, and wait until the storage has it. Once it is canceled, neither begins."""
    if not canceled.is_set():
        file.parent.mkdir(parents=True, exist_ok=True)
        write(str(file))
    if not canceled.is_set():
        with file.open("rb") as written:
            os.fsync(written.fileno())


def move(staged: Path, target: Path, canceled: threading.Event) -> None:
    """Move the files that this machine's ranks have staged, unless another rank does. Raises OSError.

    The files are opened and deleted first, so that the system frees their room however this process ends.
    """
    try:
        claimed = staged.rename(staged.with_name(f"{staged.name}.claimed"))
    except FileNotFoundError:
        return
    with ExitStack() as opened:
        try:
            names = checkpoint_files.names_in(claimed)
            sources = {name: opened.enter_context((claimed / name).open("rb", buffering=0)) for name in names}
        finally:
            shutil.rmtree(claimed, ignore_errors=True)
            with suppress(OSError):
                claimed.parent.rmdir()
        buffer = memoryview(bytearray(CHUNK_BYTES))
        for name, source in sources.items():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            with source, (target / name).open("wb") as file:
                while not canceled.is_set() and (count := source.readinto(buffer)):
                    file.write(buffer[:count])
                if canceled.is_set():
                    return
                file.flush()
                os.fsync(file.fileno())  # A machine may lose power just after the save has counted.
