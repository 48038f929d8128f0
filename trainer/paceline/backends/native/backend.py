"""The backend for a script that uses torch's DistributedDataParallel. It only provides the rendezvous and measures."""

from typing import Any

import torch

from paceline._torch import autograd
from paceline._torch.gloo_sockets import connections_since, sockets
from paceline._torch.introspection import is_called_from
from paceline._torch.optimizer_hooks import on_any_step
from paceline._torch.tensor_watcher import TensorWatcher
from paceline.backends.all_reduce.member import RingMember, meet
from paceline.backends.base import Backend, WorkerContext
from paceline.control.collectives.rendezvous_store import RendezvousStore
from paceline.model.description import gradient_bytes, model_alone
from paceline.model.signature import Signature
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.step_metrics import LastStep
from paceline_core.errors import UsageError

SAVES_ITSELF = (
    "spec.checkpoint and --resume need a script that calls paceline.distribute(); a script that uses "
    "DistributedDataParallel must save and resume by itself, so remove them"
)
PERIODIC_AVERAGING = "PostLocalSGDOptimizer.step"  # With it, the workers' weights differ between two averages.


class NativeBackend(Backend):
    """One worker of a DDP script. Its steps are those of the optimizers that update the first DDP model."""

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        if self.launch.spec.checkpoint is not None or self.launch.resume is not None:
            raise UsageError(SAVES_ITSELF)
        self._store = RendezvousStore(self.launch)
        meet(self.launch, self._store)
        self._other_sockets = sockets()
        self._member: RingMember | None = None
        self._model = torch.nn.Module()
        self._trains_model: dict[int, bool] = {}  # By the optimizer's id.
        self._weights_should_agree = True

    def torch_store(self) -> RendezvousStore:
        """Return the coordinator's store."""
        return self._store

    def observe_ddp(self, wrapper: torch.nn.parallel.DistributedDataParallel) -> None:
        """Measure the steps of the first DDP model."""
        if self._member is not None:
            return
        self._model = model = wrapper.module
        self._named = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        self._parameters = list(self._named.values())
        self._gradient_bytes = gradient_bytes(self._parameters)
        connections = connections_since(self._other_sockets)
        member = self._create_member(model_alone(model))
        member.join(connections, self._parameters[0].device, torch.distributed.get_backend())
        for parameter in self._parameters:
            parameter.register_post_accumulate_grad_hook(member.waiting.gradient_ready)
        self._since_step = TensorWatcher.quick(self._parameters)
        on_any_step(self._before_step, self._after_step)
        self.telemetry.clock.end_step()

    def report(self, values: dict[str, Any]) -> None:
        """Send reported values to the coordinator."""
        self._joined().reporter.report(values)

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""
        return self._member.steps.last if self._member else None

    def explain(self, error: BaseException) -> BaseException:
        """Name the worker that broke the ring."""
        return self._member.explain(error) if self._member else error

    def abort(self) -> None:
        """Send the remaining step reports."""
        if self._member is not None:
            self._member.reporter.abort()

    def leave(self) -> None:
        """Write the weights on worker 0, and disconnect."""
        member = self._joined()
        if member.number:
            if self.launch.ordinal == 0:
                member.save([self._model])
            if self._weights_should_agree and member.ends_uncompared() and not self._since_step.has_changed():
                member.report_checksums(0, list(self._named), self._parameters)
        member.leave()

    def _joined(self) -> RingMember:
        """Return the ring member. A script that calls the collectives itself joins without a model."""
        if self._member is not None:
            return self._member
        member = self._create_member(Signature("", (), (), (), (), (), (), {}))
        member.join((), torch.device("cpu"), "")
        return member

    def _create_member(self, signature: Signature) -> RingMember:
        parameters: list[torch.Tensor] = [*self._model.parameters()]
        parameters = parameters or [torch.empty(0, dtype=torch.float32, device="cpu")]
        telemetry = self.telemetry
        on_backward = self._backward_started if autograd.can_time_backward() else None
        observer = Observer(self._model, parameters, telemetry.clock, telemetry.injected_delay, on_backward)
        nbytes = gradient_bytes(parameters)
        self._member = RingMember(self.launch, observer, signature, telemetry, nbytes, None, self._store)
        return self._member

    def _backward_started(self) -> None:
        autograd.after_backward(self._gradients_computed)

    def _gradients_computed(self) -> None:
        """Time DDP's own callback, which is queued after this one and waits for the other workers."""
        if autograd.current_node() is None:
            self._joined().waiting.begin()
            autograd.after_backward(self._joined().waiting.end)

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        self._weights_should_agree = self._weights_should_agree and not is_called_from(PERIODIC_AVERAGING)
        if self._is_model_step(optimizer):
            member = self._joined()
            member.waiting.script_ended()
            member.steps.sample_norm(self._parameters)
            member.clock.enter("apply")

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._is_model_step(optimizer):
            member = self._joined()
            self._since_step.reset()
            member.step_ended(self._gradient_bytes)
            if self._weights_should_agree and member.weights_due():
                member.report_checksums(0, list(self._named), self._parameters)

    def _is_model_step(self, optimizer: torch.optim.Optimizer) -> bool:
        if id(optimizer) not in self._trains_model:
            trained = {parameter for group in optimizer.param_groups for parameter in group["params"]}
            self._trains_model[id(optimizer)] = not trained.isdisjoint(self._parameters)
        return self._trains_model[id(optimizer)]
