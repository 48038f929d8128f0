"""The backend for a script that uses torch.distributed itself. It only provides the rendezvous and measures."""

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout
from torch.nn.parallel import DistributedDataParallel

from paceline._torch import autograd, sharding
from paceline._torch import device as devices
from paceline._torch.gloo_sockets import connections_since, sockets
from paceline._torch.module_hooks import FirstTrainedModule
from paceline._torch.optimizer_hooks import on_any_step
from paceline.backends.all_reduce.member import RingMember, meet
from paceline.backends.base import Backend, WorkerContext
from paceline.backends.native.final_models import DIFFERENT_MODELS, FinalModels
from paceline.backends.native.loaders import TimedLoaders
from paceline.backends.native.replicated_model import ReplicatedModel
from paceline.backends.native.waits import CollectiveWaits
from paceline.control.collectives.rendezvous_store import RendezvousStore
from paceline.control.own_process import OwnProcess
from paceline.model.description import gradient_bytes, model_alone, trained_parameters
from paceline.model.signature import Signature
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.step_metrics import LastStep
from paceline.terminal import script_warnings
from paceline_core.errors import UsageError
from paceline_core.knobs import Encoding
from paceline_core.launch import NEWEST, Slowed
from paceline_core.spec import Gradients

SAVES_ITSELF = (
    "spec.checkpoint and --resume cannot save or restore a model that torch.distributed trains, as with DDP or FSDP; "
    "the script must save and resume by itself, so remove them. Or call paceline.distribute(model, optimizer), instead "
    "of DDP or after fully_shard"
)
HAS_NO_CHECKPOINTS = (
    "Paceline saves no checkpoints of a model that torch.distributed trains, as with DDP or FSDP; after a restart, the "
    "script must resume by itself. If it cannot, use --checkpoint-every 0, so that autoscalers leave it alone"
)
ENCODES_ITSELF = (
    "spec.gradients.encoding does not apply to gradients that torch.distributed sends, as with DDP or FSDP; remove it "
    "and register a communication hook, or use paceline.distribute()"
)
REDUCED_TWICE = (
    "the script uses both DistributedDataParallel and paceline.distribute(), which would each average the gradients; "
    "remove one of them. Trainer, Accelerate and Lightning add that wrapper themselves: see paceline.integrations"
)
STEPPED_EARLY = "an optimizer has already made a step; call paceline.distribute() before the first optimizer.step()"
TRAINED_ALONE = (
    "{name} made {steps} steps without communicating with another worker, so each worker trained a model of its own; "
    "wrap the model in DistributedDataParallel, shard it with fully_shard, or all-reduce its gradients. On CPUs, "
    "Trainer and Accelerator need use_cpu=True or cpu=True if the script imports paceline"
)
NO_MODEL = Signature("", (), (), (), (), (), (), {})  # Workers may hold different parts of the model.


class NativeBackend(Backend):
    """One worker of a torch.distributed script.

    Measuring starts with the first DDP model, or else with the first optimizer step. Steps are those of the optimizers
    that update the same parameters. `timeout` is the script's own choice, if it made one. `miscount` says how the
    script's rank or world size differs from the launch's.
    """

    def __init__(self, context: WorkerContext, timeout: timedelta | None, miscount: str | None = None) -> None:
        super().__init__(context)
        self._store = RendezvousStore(self.launch)
        meet(self.launch, self._store, native=True)
        # Trainer and Lightning pass torch's 30 minutes unasked, so a timeout that the manifest has changed wins.
        is_overruled = timeout == default_pg_timeout and self.launch.step_limit != Gradients().timeout_seconds
        if timeout and not is_overruled and timeout.total_seconds() > self.launch.step_limit:
            self._store.allow_waits(timeout)
        self._miscount = miscount
        if miscount is not None:
            self._warn_on_one_worker("miscount", miscount)
        self._final = FinalModels()
        self._own = OwnProcess()
        self._other_sockets = sockets()
        self._member: RingMember | None = None
        self._waits: CollectiveWaits | None = None
        self._loaders: TimedLoaders | None = None
        self._replicated: ReplicatedModel | None = None
        self._first_module = FirstTrainedModule()
        self._parameters: Sequence[torch.Tensor] = ()
        self._gradient_bytes = 0
        self._times_backward = autograd.can_time_backward()
        self._is_in_backward = False
        self._trains_model = WeakKeyDictionary[torch.optim.Optimizer, bool]()
        self._early_values: dict[str, Any] = {}  # Reported before measuring started.
        self._step_hooks = on_any_step(self._before_step, self._after_step)

    def torch_store(self) -> RendezvousStore:
        """Return the coordinator's store."""
        return self._store

    def hand_over(self) -> RendezvousStore:
        """Stop observing, because the script calls paceline.distribute(), and return the store."""
        if self._member is not None:
            raise UsageError(STEPPED_EARLY if self._replicated is None else REDUCED_TWICE)
        self._first_module.stop()
        for hook in self._step_hooks:
            hook.remove()
        return self._store

    def connections(self) -> Collection[int]:
        """Return the descriptors of the connections that have been opened since the script's rendezvous."""
        return connections_since(self._other_sockets).keys()

    def observe_ddp(self, wrapper: DistributedDataParallel) -> None:
        """Measure the steps of the first DDP model."""
        if self._member is not None:
            return
        self._replicated = replicated = ReplicatedModel(wrapper)
        signature = model_alone(replicated.module) if replicated.is_whole else NO_MODEL
        self._start(replicated.module, replicated.parameters, signature)
        for parameter in replicated.parameters:
            parameter.register_post_accumulate_grad_hook(self._gradient_ready)

    def report(self, values: dict[str, Any]) -> None:
        """Send reported values to the coordinator."""
        if self._member is None:
            self._early_values |= values
        else:
            self._member.reporter.report(values)

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""
        return self._member.steps.last if self._member else None

    def explain(self, error: BaseException) -> BaseException:
        """Name the worker that broke the ring, or the wrong rank that a sampler has rejected."""
        if self._miscount and isinstance(error, ValueError) and not (self._member and self._member.number):
            explained = UsageError(f"{error}: {self._miscount}")
            explained.__cause__ = error
            return explained
        return self._member.explain(error) if self._member else error

    def abort(self) -> None:
        """Send the remaining step reports."""
        if self._member is not None:
            self._member.control.abort()

    def leave(self) -> None:
        """Write a DDP model's weights, and disconnect. Raises UsageError if this worker trained alone."""
        member = self._member or self._start(None, (), NO_MODEL)
        if self._replicated is not None and member.number:
            self._replicated.training_ended(member)
        elif self.launch.world_size > 1 and member.number > 1 and self._waits and not self._waits.has_communicated:
            raise UsageError(TRAINED_ALONE.format(name=self.launch.name, steps=member.number))
        if self.launch.world_size > 1 and (part := self._final.first_difference(self._store)):
            self._warn_on_one_worker("different-models", DIFFERENT_MODELS % part)
        member.leave()

    def _warn_on_one_worker(self, topic: str, message: str) -> None:
        if self._store.add(f"paceline/warned/{topic}", 1) == 1:
            script_warnings.warn("%s", message)

    def _start(
        self, model: torch.nn.Module | None, parameters: Sequence[torch.Tensor], signature: Signature
    ) -> RingMember:
        """Join the ring and start measuring. A script that never steps does so only when it ends."""
        policy = self.launch.spec.checkpoint
        if policy is not None and policy.optional and self.launch.resume in (None, NEWEST):
            self._warn_on_one_worker("no-checkpoints", HAS_NO_CHECKPOINTS)
        elif policy is not None or self.launch.resume is not None:
            raise UsageError(SAVES_ITSELF)
        if self.launch.spec.gradients.encoding is not Encoding.FLOAT32:
            raise UsageError(ENCODES_ITSELF)
        self._first_module.stop()
        if model is not None:
            self._final.add_model(model, is_replicated=self._replicated is None or self._replicated.is_whole)
        self._parameters = parameters
        self._gradient_bytes = gradient_bytes(parameters)
        connections = self.connections() if parameters else ()
        timed = parameters or [torch.empty(0, dtype=torch.float32, device="cpu")]
        telemetry = self.telemetry
        on_backward = self._backward_started if self._times_backward else None
        module = torch.nn.Module() if model is None else model
        observer = Observer(module, timed[0].device, telemetry.clock, telemetry.injected_delay, on_backward)
        member = RingMember(self.launch, observer, signature, telemetry, self._gradient_bytes, None, self._store)
        member.join(connections, timed[0].device, dist.get_backend() if dist.is_initialized() else "")
        member.reporter.report(self._early_values)
        self._member = member
        telemetry.clock.end_step()  # The script's setup is not part of its first step.
        if parameters:
            self._waits = CollectiveWaits(telemetry.clock, member.waiting, observer.device)
            self._loaders = TimedLoaders(telemetry)
        return member

    def _backward_started(self) -> None:
        self._is_in_backward = True
        autograd.after_backward(self._gradients_computed)

    def _gradient_ready(self, parameter: torch.Tensor) -> None:
        assert self._member is not None, "the hook is registered after the start"
        if not self._is_in_backward and self._times_backward:  # A compiled graph may hide the model's own hooks.
            self._backward_started()
        self._member.waiting.gradient_ready(parameter)

    def _gradients_computed(self) -> None:
        self._is_in_backward = False
        if self._member is None or autograd.current_node() is not None:
            return
        if self._replicated is not None:  # DDP's callback is queued after this one, and waits for the other workers.
            self._member.waiting.begin()
            autograd.after_backward(self._member.waiting.end)
        else:  # The gradients were reduced during backward, and those waits count as latency.
            self.telemetry.clock.gradients_reduced()

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if not self._is_measured() or (self._member is None and _only_creates_state(optimizer)):
            return
        member = self._member or self._start(self._first_module.found, trained_parameters(optimizer), NO_MODEL)
        if self._replicated is not None:
            self._replicated.step_begins()
        if self._is_model_step(optimizer):
            member.waiting.script_ended()
            if self._replicated is not None:  # The norm of sharded gradients would need a collective.
                member.steps.sample_norm(self._parameters)
            member.clock.enter("apply")

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._member is None or self._waits is None or not self._is_measured():
            return
        self._waits.step_ended()
        if not self._is_model_step(optimizer):
            return
        self._member.step_ended(self._gradient_bytes)
        if self._loaders is not None:
            self._loaders.step_ended()
        if self._replicated is not None:
            self._replicated.step_ended(self._member)
        self._inject_delay()

    def _is_measured(self) -> bool:
        """Return False in a DataLoader worker, which inherits the hooks, and while a graph is captured."""
        return bool(self._own) and not (self._member and devices.is_capturing(self._member.observer.device))

    def _inject_delay(self) -> None:
        """Apply the part of --slow that has no hook of its own: the script's loader, or a model that is no module."""
        delay = self.telemetry.injected_delay
        if delay.part is Slowed.DATA:
            self.telemetry.clock.enter("data")
            delay.pause(Slowed.DATA)
            self.telemetry.clock.enter("other")
        elif self._replicated is None and self._first_module.found is None:
            delay.pause(Slowed.COMPUTE)

    def _is_model_step(self, optimizer: torch.optim.Optimizer) -> bool:
        if optimizer not in self._trains_model:
            self._final.add_optimizer(optimizer)
            trained = set(map(id, trained_parameters(optimizer)))
            self._trains_model[optimizer] = not trained.isdisjoint(map(id, self._parameters))
        return self._trains_model[optimizer]


def _only_creates_state(optimizer: torch.optim.Optimizer) -> bool:
    """Return True for a step whose learning rates and gradients are all zero, as torch's get_state_dict() makes."""
    if any(group.get("lr") != 0 for group in optimizer.param_groups):
        return False
    gradients = [each.grad for each in trained_parameters(optimizer) if each.grad is not None]
    return bool(gradients) and not any(each.is_sparse or sharding.local(each).any() for each in gradients)
