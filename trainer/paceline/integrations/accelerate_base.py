"""The changes to Accelerate that the Accelerate and Trainer integrations share."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import accelerate
import torch
from accelerate.data_loader import DataLoaderDispatcher

from paceline.integrations import environment
from paceline.training._torch.grad_scaler import would_skip
from paceline.training.data.loader_processes import survive_sigterm
from paceline.training.data.sampling import mix
from paceline_core.errors import UsageError
from paceline_core.modes import WITHOUT_SERVERS

UNSUPPORTED = (
    "paceline.integrations supports whole models and FSDP2, but not {}; set FSDP's version to 2 and use only "
    f"data parallelism, or run the unmodified script with topology {WITHOUT_SERVERS}"
)
NOT_DATA_PARALLEL = (
    f"{UNSUPPORTED.format('this parallelism_config')}. To get checkpoints of a tensor-parallel model, "
    f"{environment.PLAIN_LOOP}"
)

environment.only_on_local_main(accelerate.PartialState, "is_local_main_process")


class AcceleratorWithoutDDP(accelerate.Accelerator):  # type: ignore[misc]
    """An Accelerator that leaves gradient averaging to Paceline. It adds no state, and needs a Paceline worker."""

    def check_setup(self) -> None:
        """Connect the workers for FSDP2. Raises UsageError for a configuration that Paceline cannot train with."""
        workers = environment.training().launch.world_size
        if self.num_processes != workers:
            raise UsageError(
                f"Accelerate was set up for {self.num_processes} of {workers} workers; import paceline.integrations "
                "before creating TrainingArguments, an Accelerator or a PartialState"
            )
        kind = self.distributed_type.value
        if not (self.is_fsdp2 or kind.startswith(("MULTI_", "NO"))):
            raise UsageError(UNSUPPORTED.format("FSDP1" if kind == "FSDP" else kind))
        config = self.parallelism_config
        if config is not None and not (self.is_fsdp2 and config.non_data_parallel_size == 1):
            raise UsageError(NOT_DATA_PARALLEL)
        if self.is_fsdp2:
            environment.connect_workers()

    def prepare_model(self, model: Any, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
        """Prepare a model without wrapping it in DistributedDataParallel, which is all that evaluation mode omits."""
        del evaluation_mode
        if not self.is_fsdp2 and (self.device_placement if device_placement is None else device_placement):
            environment.check_movable(model)
        return super().prepare_model(model, device_placement, evaluation_mode=True)

    def shard_model(self, model: torch.nn.Module) -> Any:
        """Shard a model that has no optimizer yet. Accelerate 1.15 and older insist on one, so pass a placeholder."""
        sharded, placeholder = self.prepare(model, torch.optim.SGD([next(model.parameters())]))
        self._optimizers.remove(placeholder)
        return sharded

    @contextmanager
    def preparing_again(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """Keep the result of `shard_model` and its optimizer as they are, while Trainer prepares them once more."""
        plugin = self.state.fsdp_plugin
        recomputes = plugin.activation_checkpointing
        plugin.activation_checkpointing = False
        # Accelerate finds the parameters again by address, which all empty shards share.
        parameters = [list(group["params"]) for group in optimizer.param_groups]
        yield
        plugin.activation_checkpointing = recomputes
        for group, own in zip(optimizer.param_groups, parameters, strict=True):
            group["params"] = own

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Wrap a distributed optimizer. Placing its state would fetch it from the servers and load it again."""
        del device_placement
        prepared = super().prepare_optimizer(optimizer, device_placement=False)
        if self.scaler is not None and prepared is not optimizer:
            optimizer.register_step_post_hook(partial(_note_overflow, prepared))
        return prepared

    def prepare_data_loader(self, data_loader: Any, *arguments: Any, **keywords: Any) -> Any:
        """Shard a loader. Its processes outlive SIGTERM, so that the worker can still reach a checkpoint."""
        prepared = super().prepare_data_loader(data_loader, *arguments, **keywords)
        if environment.training().launch.spec.checkpoint is not None:
            survive_sigterm(prepared.base_dataloader)
        return prepared

    @contextmanager
    def no_sync(self, model: Any) -> Iterator[None]:
        """Accumulate gradients locally."""
        del model
        with environment.training().no_sync():
            yield

    def clip_grad_norm_(self, parameters: Iterable[torch.Tensor], max_norm: float, norm_type: float = 2) -> Any:
        """Clip in one call, which servers can apply to the mean gradient. Accelerate computes the norm separately."""
        if self.is_fsdp2:
            return super().clip_grad_norm_(parameters, max_norm, norm_type)
        self.unscale_gradients()
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)


def _note_overflow(prepared: Any, optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """Keep the schedule from advancing after an overflow.

    Accelerate takes any call of `step` for an update, but with servers the scaler calls it even after an overflow.
    """
    if would_skip(optimizer):
        prepared._accelerate_step_called = False  # noqa: SLF001


def connect_for_mesh(parallelism_config: object | None) -> None:
    """Connect the workers if the next Accelerator will create a device mesh, which needs torch's own groups.

    Raises UsageError for any parallelism besides that of data.
    """
    if getattr(parallelism_config, "non_data_parallel_size", 1) > 1:
        raise UsageError(NOT_DATA_PARALLEL)
    if parallelism_config is not None or os.environ.get("ACCELERATE_USE_PARALLELISM_CONFIG", "").lower() == "true":
        environment.connect_workers()


def order_by_epoch(loader: Any, seed: int, epoch: int) -> None:
    """Make a prepared loader's order depend only on the seed and the epoch, so that a resumed run repeats it."""
    if (generator := getattr(loader, "synchronized_generator", None)) is not None:
        generator.manual_seed(mix(seed, epoch))
        loader.rng_types = [kind for kind in loader.rng_types or () if kind != "generator"]
    if type(loader) is DataLoaderDispatcher or getattr(loader, "rng_types", None):
        environment.training().restart_all_on_loss("Accelerate's loader broadcasts from worker 0, even to skip batches")
