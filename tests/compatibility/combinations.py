"""The table of each kind of script with each kind of model. The scripts are in recipes/."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Kind:
    """One kind of model, and the mode that trains it."""

    title: str
    mode: str
    is_sharded: bool = False


SCRIPTS = {"loop": "Plain loop", "trainer": "Trainer", "accelerate": "Accelerate", "lightning": "Lightning"}
KINDS = {
    "ring": Kind("Whole, in a ring", "AllReduce"),
    "servers": Kind("Whole, on servers", "Synchronous"),
    "fsdp2": Kind("FSDP2", "AllReduce", is_sharded=True),
    "tensor": Kind("Tensor parallel", "AllReduce", is_sharded=True),
    "table": Kind("A table with values", "Synchronous"),
    "meta": Kind("A table on `meta`", "Synchronous"),
}
# Each cure is part of the error, and leads to a cell that works.
PLAIN_LOOP = "train it in a plain loop"
WITH_VALUES = "create the table with values"
LEAVE_OUT = "leave it out"
REFUSED = {
    ("loop", "meta"): LEAVE_OUT,
    ("trainer", "tensor"): PLAIN_LOOP,
    ("accelerate", "tensor"): PLAIN_LOOP,
    ("lightning", "fsdp2"): PLAIN_LOOP,
    ("lightning", "tensor"): PLAIN_LOOP,
    ("trainer", "meta"): WITH_VALUES,
    ("accelerate", "meta"): WITH_VALUES,
    ("lightning", "meta"): WITH_VALUES,
}
