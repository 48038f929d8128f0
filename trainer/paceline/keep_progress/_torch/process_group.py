"""Reach the store of the script's process group, and check that none of its collectives has failed."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from paceline.base import json_text
from paceline.base._torch import device as devices
from paceline.keep_progress.agreement import RankGroup

COLLECTIVE_FAILED = "a collective has failed on rank {rank}, after which its weights may be wrong"


def current() -> RankGroup:
    """Return the script's default group, or a group of this process alone if it has none."""
    if not (dist.is_initialized() and dist.get_world_size() > 1):
        return RankGroup(dist.HashStore(), 0, 1)  # type: ignore[attr-defined]
    return RankGroup(dist.distributed_c10d._get_default_store(), dist.get_rank(), dist.get_world_size())


def from_first_rank(text: str) -> str:
    """Return rank 0's text on every rank."""
    texts = [text]
    if current().size > 1:
        dist.broadcast_object_list(texts)
    return texts[0]


def from_all_ranks(value: object) -> list[Any]:
    """Return every rank's value, as JSON would hold it, because the script may lack Paceline's classes."""
    texts = [json_text.dumps(value)] * current().size
    if len(texts) > 1:
        dist.all_gather_object(texts, texts[0])
    return list(map(json.loads, texts))


def check_collectives(device: torch.device) -> str:
    """Wait for the work that is queued on a device. Return why its results cannot be trusted, or "" if they can.

    If NCCL's watchdog aborts a collective, the wait ends without an exception, and the update runs on whatever is in
    the buffers. Only the backend's `get_error`, which torch has from 2.7 on, shows that.
    """
    if not devices.has_streams(device):
        return ""  # gloo raises its errors.
    devices.module(device).synchronize(device)
    for group in list(dist.distributed_c10d._world.pg_map):
        with suppress(AttributeError, RuntimeError):  # The group has no such backend, or that reports no errors.
            if group._get_backend(device).get_error().name != "SUCCESS":
                return COLLECTIVE_FAILED.format(rank=dist.get_rank())
    return ""
