"""A model in DistributedDataParallel, whose weights can be compared between workers and written to the run folder."""

from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from paceline.base._torch.ddp import lets_replicas_differ
from paceline.base.parameters import trained_parameters
from paceline.diagnosis.probe.script_hooks import reduced_parameters
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline.training.backends.all_reduce.member import RingMember
from paceline.training.backends.unmodified.further_models import FurtherModels


class ReplicatedModel:
    """The first DDP model of a script. `is_whole` is False if it spans only some workers, as in a pipeline."""

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        self.module = wrapper.module
        self.is_whole = spans_all_workers(wrapper)
        self._wrapper = wrapper
        self._named = reduced_parameters(wrapper)
        self.parameters = list(self._named.values())
        self._since_step = TensorWatcher.quick(self.parameters)
        self._should_agree = self.is_whole
        self._optimizers = WeakKeyDictionary[Optimizer, bool]()  # Whether each updates this model.
        self._is_updated = False  # In this step. A script may do anything with a model that it has finished.

    def step_begins(self, optimizer: Optimizer) -> None:
        """Record whether this step updates the model, and stop comparing weights if the script lets replicas differ."""
        if optimizer not in self._optimizers:
            self._optimizers[optimizer] = not set(self.parameters).isdisjoint(trained_parameters(optimizer))
        self._is_updated |= self._optimizers[optimizer]
        self._should_agree = self._should_agree and not lets_replicas_differ(self._wrapper)

    def step_ended(self, member: RingMember) -> None:
        """Report the weights' checksums if they are due."""
        if self._should_agree and self._is_updated:
            self._is_updated = False
            self._since_step.reset()
            if member.weights_due():
                member.report_checksums(0, list(self._named), self.parameters)

    def training_ended(self, member: RingMember, further: FurtherModels) -> None:
        """Write the weights of this model and of the `further` ones on worker 0, and report the last checksums."""
        if self.is_whole and member.launch.ordinal == 0:
            member.save({0: self.module} | further.remaining())
        if self._should_agree and member.ends_uncompared() and not self._since_step.has_changed():
            member.report_checksums(0, list(self._named), self.parameters)


def spans_all_workers(wrapper: DistributedDataParallel) -> bool:
    """Return True if every worker has a replica of the wrapped model."""
    return dist.get_world_size(wrapper.process_group) == dist.get_world_size()
