"""Warn if another launcher has started several processes of a script, which Paceline then does not synchronize."""

import os
from collections.abc import Mapping
from functools import cache

import torch.distributed as dist

from paceline.base.terminal import script_warnings

# The variables in which launchers give the number of processes. SLURM_NTASKS is also set in a batch script itself.
SIZES = ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE")
NOT_JOINED = (
    "another launcher started this script as one of several processes (%s), so paceline.distribute() averages no "
    "gradients, paceline.shard() gives each process all the data, and paceline.rank() is 0 in each. To train one model "
    "together, start the script with `paceline run --workers N SCRIPT` or `paceline submit`, instead of torchrun, "
    "accelerate launch, srun, mpirun or spawn"
)


def evidence(environment: Mapping[str, str], group_size: int) -> str | None:
    """Return the evidence that another launcher started this process as one of several, or None."""
    for name in SIZES:
        size = environment.get(name, "")
        if size.isdecimal() and int(size) > 1:
            return f"{name}={size}"
    return f"its process group has {group_size}" if group_size > 1 else None


@cache
def warn_once() -> None:
    """Warn if another launcher, and not Paceline, has started this process as one of several."""
    group_size = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    if found := evidence(os.environ, group_size):
        script_warnings.warn(NOT_JOINED, found)
