"""The interface through which a framework that owns the training loop tells Paceline where it is."""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from paceline.diagnosis.probe.step_load import samples_in
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.control.collectives.all_gather import all_gather
from paceline.training.model import state_values
from paceline.training.recovery import framework_progress
from paceline.training.recovery.framework_progress import FrameworkProgress, Structure
from paceline.training.worker.training import WorkerTraining
from paceline_core.errors import UsageError
from paceline_core.lifecycle.slowdown import Slowed

log = logging.getLogger("paceline")


class FrameworkLoop:
    """One training loop of a framework, which shards its own data and skips to its own saved position.

    The framework calls `start`, then fetches and calls `begin_step` for each optimizer step, and finally `end`.
    """

    def __init__(
        self,
        training: WorkerTraining,
        framework: str,
        capture: Callable[[], Mapping[str, Any]],
        structure: Structure | None = None,
    ) -> None:
        self._training = training
        self._progress = FrameworkProgress(framework, capture, structure)

    def start(
        self, model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer], total_steps: int | None
    ) -> Mapping[str, Any] | None:
        """Join the training, and return the framework's state to resume from, if there is one."""
        training = self._training
        name = self._progress.framework
        if training.has_distributed or not training.script.loop.data_sets.is_empty:
            raise UsageError(
                f"{name} joins the training and shards the data by itself, once per script; remove "
                "paceline.distribute(), paceline.shard() and any second training"
            )
        training.script.follow(self._progress)
        for optimizer in optimizers:
            training.distribute(model, optimizer, total_steps)
        adapt_to_framework(training)
        snapshot = training.resume.snapshot
        if snapshot is None:
            return None
        if snapshot.objects.get(framework_progress.NAME, {}).get("framework") != name:
            raise UsageError(
                f"the checkpoint was not saved by {name}, so it lacks the framework's progress; resume with the script "
                "that saved it, or load its weights from `paceline checkpoint export` into a new run"
            )
        if not training.launch.spec.knobs.waits_for_all and training.launch.incarnation == 0:
            snapshot = self._aligned(snapshot)
            training.resume.start_from(snapshot)
        self._progress.restore_structure(snapshot.objects)
        progress = snapshot.objects[framework_progress.NAME]
        # Before the first step, the framework must load its own checkpoint again, if it started from one.
        return progress["state"] if progress["steps"] else None

    def begin_fetch(self) -> None:
        """Start the data phase."""
        self._training.clock.enter("data")
        self._training.injected_delay.pause(Slowed.DATA)

    def end_fetch(self, batches: Iterable[Any]) -> None:
        """End the data phase, which has produced these batches."""
        for batch in batches:
            self._training.count_samples(samples_in(batch))
            self._training.load.add_input(batch)
        self._training.clock.enter("other")

    def begin_step(self) -> None:
        """Mark the point between two steps, after fetching data and before any computation or collective.

        Snapshots are captured here, and a resumed run gets its random state and optimizer settings back here.
        """
        self._training.resume.batch_requested(0, None)
        self._progress.step_started()

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Return a context that counts as the forward phase, for a framework that may not call the model itself."""
        clock = self._training.clock
        before = clock.last_forward
        clock.enter("forward")
        yield
        if clock.last_forward == before:
            self._training.injected_delay.pause(Slowed.COMPUTE)

    def request_snapshot(self) -> None:
        """Request a snapshot, so that a replacement does not replay a recent save or evaluation with newer weights."""
        self._training.resume.request_snapshot()

    def end(self) -> None:
        """Mark the end of the last step, before anything changes the weights. Local steps merge the models here."""
        self._training.loop_ended()
        self._training.resume.due.framework_loop_ended()

    def _aligned(self, own: WorkerSnapshot) -> WorkerSnapshot:
        """Take the progress of the worker that is furthest behind, so that all make the same collective calls."""
        data = state_values.encode([own.objects, own.param_groups])
        found = all_gather([own.objects[framework_progress.NAME]["steps"], len(data)], self._training.store_client)
        behind = min(range(len(found)), key=lambda rank: found[rank][0])
        if len({steps for steps, _ in found}) == 1:
            return own
        is_behind = behind == self._training.launch.ordinal
        shared = bytearray(data if is_behind else found[behind][1])
        dist.broadcast(torch.frombuffer(shared, dtype=torch.uint8), behind)
        objects, param_groups = state_values.decode(bytes(shared))
        return replace(own, objects=objects, param_groups=param_groups)


class StepLoss:
    """The sum of the losses that make up one optimizer step, which is reported after the step."""

    def __init__(self, training: WorkerTraining, optimizer: torch.optim.Optimizer) -> None:
        self._training = training
        self._total: torch.Tensor | None = None
        optimizer.register_step_post_hook(self._report)

    def add(self, loss: torch.Tensor) -> None:
        """Add a loss that is already scaled for gradient accumulation."""
        loss = loss.detach().float().mean()
        self._total = loss if self._total is None else self._total + loss

    def _report(self, *_: Any) -> None:
        if self._total is not None:
            self._training.report({"loss": self._total})
        self._total = None


def adapt_to_framework(training: WorkerTraining) -> None:
    """Adapt the training to a framework, whose workers must all make the same steps and collective calls."""
    launch = training.launch
    knobs = launch.spec.knobs
    if training.recomputes:
        training.stop_recomputing()
        if launch.ordinal == 0:
            log.warning("onStale: Recompute has no effect with paceline.integrations: a rejected gradient is dropped")
    if knobs.local is not None and (knobs.quorum or 0) >= len(knobs.members(launch.world_size)):
        # The others would continue only to the framework's next collective, and a full restart is exact.
        training.restart_all_on_loss("each round of local steps needs all workers")
