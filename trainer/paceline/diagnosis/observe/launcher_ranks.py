"""Read a process's rank from its launcher's environment variables, before it has joined a process group."""

from __future__ import annotations

from collections.abc import Mapping

# The variables in which launchers give a rank and a world size. A pod's own RANK counts pods, and has no LOCAL_RANK.
RANK_VARIABLES = (
    ("LOCAL_RANK", "RANK", "WORLD_SIZE"),
    ("SLURM_LOCALID", "SLURM_PROCID", "SLURM_NTASKS"),
    ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
)


def of_process(environment: Mapping[str, str]) -> tuple[int | None, int | None]:
    """Return the rank and the world size, or None for each that is unknown."""
    if environment.get("NODE_RANK") == "0" and "LOCAL_RANK" in environment:
        # Lightning sets no RANK. On the first node, that equals the local rank.
        environment = {"RANK": environment["LOCAL_RANK"], **environment}
    for marker, rank, world_size in RANK_VARIABLES:
        if marker in environment:
            return number(environment.get(rank)), number(environment.get(world_size))
    return None, None


def number(text: str | None) -> int | None:
    """Parse an environment variable's value as a non-negative integer, or return None if it is not one."""
    return int(text) if text and text.isdecimal() else None
