"""Record what a checkpoint belongs to, and compare a resumed run with that record."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import torch

from paceline.base._torch.tensors import is_wrapper, stored, unwrapped
from paceline.base.parameters import checksums
from paceline.training._torch.remote_tensors import is_remote
from paceline.training.data.datasets import DataSets, DataSize
from paceline_core.spec import TrainingSpec

DIFFERS = "the resumed run differs from its checkpoint: %s"
EARLIER_LOOPS = 16  # A script may start a loop in each of many rounds.


@dataclass(frozen=True, kw_only=True)
class RunRecord:
    """The settings and data of a run, which a resumed run is compared with.

    The field names are part of the checkpoint format, and an unknown fact is not compared.

    A model's tensors and its optimizer's class are in the checkpoint's signatures, and must match.
    """

    optimizers: int = 0
    objects: list[str] = field(default_factory=list)  # The names passed to paceline.state().
    workers: int | None = None
    options: dict[str, str] = field(default_factory=dict)
    frozen: dict[str, int] = field(default_factory=dict)  # Checksums, as the first run's script loaded the weights.
    frozen_layout: str = ""  # Checksums of shards are comparable only within one layout.
    samples: dict[int, int] = field(default_factory=dict)  # By dataset, like `global_batches`.
    global_batches: dict[int, int] = field(default_factory=dict)
    budget: str | None = None  # The length of the loop, such as `3 epochs`.
    earlier_budgets: dict[int, str] = field(default_factory=dict)  # Those of the first loops before it.
    # The rest describes the checkpoint's own step.
    left_loop: bool = False  # The script left its last loop early.
    left_epoch_after: int | None = None  # The batches after which it left its last epoch early.
    omits_changes: bool = False  # It changed more weights between steps than a snapshot holds.

    @classmethod
    def from_stored(cls, saved: Mapping[str, Any] | None) -> "RunRecord":
        """Parse a snapshot's record. Checkpoints of earlier releases, and snapshots for replacements, have none."""
        return msgspec.convert(saved or {}, cls)


def differences(saved: RunRecord, now: RunRecord) -> Iterator[str]:
    """Yield each difference between the saved run and the resumed one, with its effect."""
    if saved.optimizers > now.optimizers:
        yield (
            f"it has {saved.optimizers} optimizers, but the script has distributed {now.optimizers}, and trains "
            "without the others; a resume skips completed epochs, so create a later optimizer under a condition such "
            "as `epoch >= 1 and second is None`, or give each stage its own loop"
        )
    for name in sorted({*saved.objects} - {*now.objects}):
        yield f"it has a state for {name}, which was not passed to paceline.state(), so that state is dropped"
    if saved.workers is None:
        return
    for name in sorted({*now.objects} - {*saved.objects}):
        yield f"it has no state for {name}, which starts as the script initializes it"
    if saved.workers != now.workers:
        yield f"the number of workers was {saved.workers} and is {now.workers}, so the data is divided again"
    for name, before, after in _changed(saved.options, now.options):
        yield f"{name} was {before} and is {after}, which applies from the next step on"
    if saved.frozen_layout == now.frozen_layout and (frozen := _changed(saved.frozen, now.frozen)):
        yield (
            f"the script loads other frozen weights, such as {frozen[0][0]}, and the checkpoint's replace them; to "
            "train on another base, start a new run"
        )
    for _, before, after in _changed(saved.samples, now.samples):
        yield f"a dataset had {before} samples and has {after}, so the resumed epoch may repeat or miss some"
    for _, before, after in _changed(saved.global_batches, now.global_batches):
        yield f"the global batch was {before} and is {after}; the learning rate is not scaled to match"
    if saved.budget and now.budget and saved.budget != now.budget:
        yield (
            f"the loop had {saved.budget} and has {now.budget}, including the completed ones; a scheduler that saves "
            "its length keeps the old one"
        )
    for _, before, after in _changed(
        saved.earlier_budgets, now.earlier_budgets | {len(now.earlier_budgets): now.budget}
    ):
        yield f"a completed loop had {before} and has {after}, but only the checkpoint's own loop can be extended"
    yield from _ending(saved)


def _ending(saved: RunRecord) -> Iterator[str]:
    """Yield a sentence for each action at the end of the saved run that the resumed run will not reproduce."""
    if saved.left_loop:
        yield "the script had left its loop early, and the loop continues now"
    if saved.left_epoch_after is not None:
        yield (
            f"the script had left its last epoch after {saved.left_epoch_after} batches, so the rest of that epoch is "
            "skipped; to stop and continue within an epoch, loop with paceline.steps()"
        )
    if saved.omits_changes:
        yield "the script had changed weights after their last step, and those changes were too large to be saved"


def _changed(saved: Mapping[Any, Any], now: Mapping[Any, Any]) -> list[tuple[Any, Any, Any]]:
    return [(key, value, now[key]) for key, value in saved.items() if now.get(key, value) != value]


class RunFacts:
    """A collector of the facts that make up one process's `RunRecord`."""

    def __init__(self, data_sets: DataSets, spec: TrainingSpec | None = None) -> None:
        self._data_sets = data_sets
        self._record = RunRecord() if spec is None else RunRecord(workers=spec.world_size, options=_options(spec))
        self._framework_data: dict[int, DataSize] = {}

    def add_frozen(self, weights: Mapping[str, torch.Tensor]) -> None:
        """Record frozen weights as the script has loaded them, before a checkpoint replaces them."""
        local = stored((name, each) for name, each in weights.items() if not (is_remote(each) or each.is_meta))
        sums = {name: checksum(each) for name, each in local.items()}
        layouts = {f"{each.device_mesh.shape}" for each in local.values() if hasattr(each, "device_mesh")}
        layout = self._record.frozen_layout + "".join(sorted(layouts))
        self._record = replace(self._record, frozen=self._record.frozen | sums, frozen_layout=layout)

    def keep_frozen_of(self, saved: RunRecord) -> None:
        """Copy the frozen weights' checksums from the `saved` record, whose weights have replaced the script's."""
        if saved.frozen:
            self._record = replace(self._record, frozen=saved.frozen, frozen_layout=saved.frozen_layout)

    def set_loop(self, *, budget: str, samples: int | None = None, batch_size: int | None = None) -> None:
        """Record the loop that starts. A framework that shards the data gives its size, and one worker's batch."""
        earlier = self._record.earlier_budgets
        if self._record.budget and len(earlier) < EARLIER_LOOPS:
            earlier = earlier | {len(earlier): self._record.budget}
        self._record = replace(self._record, budget=budget, earlier_budgets=earlier)
        self._framework_data = {0: DataSize(samples, batch_size)} if samples or batch_size else {}

    def record(self) -> RunRecord:
        """Return the facts so far, without the optimizers and objects, which a snapshot lists anyway."""
        sizes = self._framework_data or self._data_sets.sizes()
        replicas = self._data_sets.replicas.workers
        return replace(
            self._record,
            samples={number: size.samples for number, size in sizes.items() if size.samples},
            global_batches={number: size.batch * replicas for number, size in sizes.items() if size.batch},
        )


def checksum(tensor: torch.Tensor) -> int:
    """Return a sum of the bits of a tensor or its local shard, or 0 if they cannot be read here."""
    if is_remote(tensor) or tensor.is_meta or tensor.is_quantized or tensor.layout is not torch.strided:
        return 0
    tensor = unwrapped(tensor.detach())
    return 0 if is_wrapper(tensor) or not tensor.numel() else int(checksums([tensor]))


def _options(spec: TrainingSpec) -> dict[str, str]:
    """Return the manifest settings that affect the updates, by the name under which messages show them."""
    return {
        "the strategy": str(spec.mode),
        "gradients.maxNorm": str(spec.gradients.max_norm or "unset"),
        "gradients.encoding": str(spec.gradients.encoding),
        "gradients.onNonFinite": str(spec.gradients.on_non_finite),
    }
