"""Helpers for trainer/training/checkpoint/test_checkpoint_files.py and the tests that build on it."""

from paceline.base.files.content import Content
from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.location import CheckpointLocation


def saved(root: CheckpointLocation, step: int, content: bytes = b"weights") -> CheckpointLocation:
    """A checkpoint of two files."""
    where = lookup.of_step(root, step)
    files = [
        where.write(name, Content.of(content + str(step).encode()))
        for name in ("ps-0.0.parameters.safetensors", "worker-0.state")
    ]
    where.commit(Manifest(step, (step,), "digits", "ab" * 32, 1.5, 1, 1, {"data/0": "7 it"}, tuple(files)))
    return where


def newest(root: CheckpointLocation) -> tuple[CheckpointLocation, list[str]]:
    latest = lookup.newest(root)
    assert latest is not None
    return latest[0], latest[2]
