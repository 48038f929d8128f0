"""A ring worker's duties besides the reduction: measure steps, help diagnose a broken ring, save weights and leave."""

import json
import os
import sys
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from paceline.base._torch.device import Readback
from paceline.base._torch.tensors import uncompiled
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.base.parameters import checksums
from paceline.diagnosis.probe import failure
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.step_record import StepRecords
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.diagnosis.probe.wait_time import Waiting
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training._torch.gloo_sockets import SocketQueues
from paceline.training.checkpoint import weights
from paceline.training.control.client import ControlClient
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.messages import Checksums, RingAnswer, RingInquiry
from paceline.training.control.server_line import ServerLine
from paceline.training.model import weight_checksum, weight_files
from paceline.training.model.signature import Signature
from paceline.training.model.tensor_bytes import readable_tensors
from paceline_core.errors import ModelMismatch, NotFinite, PacelineError, PeerLost
from paceline_core.lifecycle import limits
from paceline_core.lifecycle.launch import UNMODIFIED_FILE, ProcessSettings
from paceline_core.lifecycle.slowdown import Slowed
from paceline_core.reporting import finiteness
from paceline_core.reporting.finiteness import MAX_CONSECUTIVE, NONFINITE
from paceline_core.spec import OnNonFinite


class RingMember:
    """One worker's membership in a ring.

    All workers of a ring have the same step time, so the slow one is the one that waits least. A worker's wait lasts
    from its last local gradient until the mean arrives.

    The training thread calls everything here, except `_answer`, which the `diagnosis` thread calls.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        phase_hooks: PhaseHooks,
        signature: Signature,
        telemetry: WorkerTelemetry,
        gradient_bytes: int,
        total_steps: int | None,
        store: RendezvousStore | None = None,
        reductions: Callable[[], int] = lambda: 0,
    ) -> None:
        self._reductions = reductions  # Returns the number of completed reductions.
        self.launch = launch
        self.clock = telemetry.clock
        self._injected_delay = telemetry.injected_delay
        self._telemetry = telemetry
        self.phase_hooks = phase_hooks
        self._total = total_steps
        self.waiting = Waiting(phase_hooks)
        self.socket_queues = SocketQueues((), self._waits)
        self.number = 0  # The number of the last step.
        # Per group, the last step with a non-finite mean gradient, and the number of such steps in a row.
        self._not_finite: dict[int, tuple[int, int]] = {}
        self._moved = 0.0  # Gradient bytes in each direction.
        self.control = ControlClient(launch, signature, telemetry, phase_hooks.device, gradient_bytes, total_steps)
        self.reporter = self.control.reporter
        self.steps = StepRecords(telemetry, self.reporter, phase_hooks)
        # The control client connects first, so that a replacement that is refused never counts as present.
        self.store = RendezvousStore(launch) if store is None else store

    def join(self, connections: Iterable[int], device: torch.device, backend: str) -> None:
        """Start watching the sockets of the new process group, and answering the coordinator's questions."""
        self.socket_queues.add(connections)
        self._responder = ServerLine(self.launch, "diagnosis", RingInquiry, self._answer)
        self._telemetry.describe(device, backend, self.launch.node)

    def resume_after(self, step: int) -> None:
        """Continue the count of steps from a checkpoint or snapshot."""
        self.number = step
        if step:
            self.control.resumed_at(step)

    def not_finite(self, group: int, step: int, name: str, own: str | None) -> None:
        """Handle a non-finite mean gradient, whose update every worker skips.

        `step` is the group's own count, and `own` names a parameter whose local gradient is not finite. Raises
        NotFinite if the training must fail, or WorkerQuarantined if this worker must be replaced.
        """
        last, in_a_row = self._not_finite.get(group, (0, 0))
        in_a_row = in_a_row + 1 if step == last + 1 else 1
        self._not_finite[group] = step, in_a_row
        fails = self.launch.spec.gradients.on_non_finite is OnNonFinite.FAIL
        if self.launch.replaced and not fails:
            self.store.gradients(group, step, own)
        elif own is not None:
            self.control.gradient_not_finite(group, step, own)
        if fails or in_a_row >= MAX_CONSECUTIVE:
            mean = f"the mean gradient of {name} is not finite at step {step}"
            raise NotFinite(mean if own is None else finiteness.of_gradient(self.launch.ordinal, step, own))

    def step_ended(self, gradient_bytes: int, skipped: bool = False) -> None:
        """Record a step, which may have skipped its update."""
        now = time.perf_counter()
        ready = self.clock.last_gradient or now
        self.number += 1
        # In a ring, each worker sends and receives this many bytes.
        shared = gradient_bytes * 2 * (self.launch.world_size - 1) / self.launch.world_size
        self._moved += shared
        traffic = int(self._moved), int(self._moved)
        last = LastStep(self.number, 0, not skipped, NONFINITE if skipped else "")
        self.steps.finish(self.number, last, now - ready, traffic, self.socket_queues.sending)
        seconds = self._injected_delay.seconds()
        if self._injected_delay.part is Slowed.SEND and seconds > 0:
            self.socket_queues.pace(shared / seconds)

    def step_replayed(self) -> None:
        """Count a replayed step, which the lost worker has already reported."""
        self.number += 1
        self.steps.replayed(self.number)

    def weights_due(self) -> bool:
        """Return True if the workers' weights are compared after the step that just ended."""
        return weight_checksum.due(self.number, self._total, was_rebuilt=self.store.generation > 0)

    def ends_uncompared(self) -> bool:
        """Return True if the workers' weights were not compared after the last step."""
        return self.number > 0 and not self.weights_due()

    def report_checksums(self, group: int, names: Sequence[str], parameters: Sequence[torch.Tensor]) -> None:
        """Send checksums of the weights, which the coordinator compares with the other workers'."""
        sums = Readback(checksums(parameters))
        step = self.number
        self.control.compare_weights(
            lambda: Checksums(step, group, dict(zip(names, sums.wait().tolist(), strict=True)))
        )

    def save(self, models: Mapping[int, torch.nn.Module]) -> None:
        """Write the final weights of these models. Each model's key is the number of its file."""
        if not (self.launch.output or self.launch.weights):
            return
        for index, model in models.items():
            tensors = readable_tensors(uncompiled(model).state_dict())
            if folder := weights.final_folder(self.launch, sum(tensor.nbytes for tensor in tensors.values())):
                retry_on_full_disk(partial(weights.save, tensors, folder / weight_files.file(index)), lambda: False)
            trained = {name for name, _ in uncompiled(model).named_parameters(remove_duplicate=False)}
            self.check_final_weights(index, tensors, trained)

    def check_final_weights(self, model: int, tensors: Mapping[str, torch.Tensor], trained: Container[str]) -> None:
        """Tell the coordinator if one of a model's final tensors is not finite."""
        name = weights.first_not_finite(
            ((name, each) for name, each in tensors.items() if name in trained),
            ((name, each) for name, each in tensors.items() if name not in trained),
        )
        if name is not None:
            self.control.weights_not_finite(name if model == 0 else f"{name} (model {model + 1})")

    def leave(self, close_groups: Callable[[], None] = lambda: None) -> None:
        """Report that this worker is done, and close its connections.

        Closing a process group may wait for the other workers, and use the store.
        """
        self.socket_queues.close()
        self.control.leave()
        close_groups()
        if dist.is_initialized():
            dist.destroy_process_group()
        self.store.close()
        self._responder.close()

    def explain(self, error: BaseException) -> BaseException:
        """Return the error to report. For a broken ring, it names the worker at fault if that can be determined."""
        if not failure.broken_ring(error):
            return error
        try:
            self.store.broken(self.number + 1, failure.too_late(error))
        except PacelineError as named:
            if named.from_peer:
                named.__cause__ = error
                return named.with_traceback(None)
        if failure.too_late(error):
            waited = PeerLost(f"torch.distributed waited {limits.words(self.launch.step_limit)}: {error}")
            waited.__cause__ = error
            return waited
        return error

    def _answer(self, inquiry: RingInquiry) -> RingAnswer | None:
        """Answer the coordinator's inquiry about this worker's progress or wait.

        If the inquiry declares the current ring broken, shut down its sockets instead.
        """
        if inquiry.progress:
            completed = self.number + self._reductions()  # Read first: a later wait is at least this far on.
            return RingAnswer(self.number + 1 if self.waiting.active else 0, completed)
        if inquiry.broken is None:
            return RingAnswer(self._waits_in())
        if inquiry.broken >= self.store.generation:  # Otherwise the ring has already been rebuilt.
            self.socket_queues.shut_down()
        return None

    def _waits(self) -> bool:
        """Return True while this worker is waiting for the other workers."""
        return self.waiting.active

    def _waits_in(self) -> int:
        """Return the step in which this worker is waiting, or 0."""
        return self.number + 1 if self.waiting.active or self.clock.is_waiting() else 0


def meet(launch: ProcessSettings, store: RendezvousStore, unmodified: bool = False) -> None:
    """Wait until every worker has reached the coordinator. Raises PeerLost."""
    if launch.servers[0].startswith("127.0.0.1:"):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    if path := os.environ.get(UNMODIFIED_FILE):  # The pod's supervisor decides by it whether to kill a stopped worker.
        with suppress(OSError):
            Path(path).write_text("1" if unmodified else "")
    store.meet(unmodified)


def check_same_model(launch: ProcessSettings, store: RendezvousStore, group: int, signature: Signature) -> None:
    """Raise ModelMismatch if this worker's optimizer group differs from worker 0's."""
    key = f"paceline/model-{group}"
    if launch.ordinal == 0:
        store.set(key, json.dumps(signature.to_json()))
    elif difference := Signature.from_json(json.loads(store.get(key))).difference(signature):
        raise ModelMismatch(f"worker-{launch.ordinal} trains a different model from worker-0: {difference}")
