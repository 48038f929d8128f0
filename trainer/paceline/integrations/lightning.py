"""Lightning on Paceline: `Trainer(strategy=PacelineStrategy())`."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import paceline
from paceline.base.terminal import script_warnings
from paceline.integrations import environment, lightning_packages
from paceline.integrations._torch import lightning_loop
from paceline.integrations.lightning_packages import is_a, pl
from paceline.integrations.lightning_progress import LightningProgress
from paceline.training.control.collectives import store_group
from paceline.training.data.loader_processes import survive_sigterm
from paceline.training.worker.framework_loop import StepLoss
from paceline_core.errors import UsageError

__all__ = ["PacelineStrategy"]


class PacelineStrategy(pl.strategies.ParallelStrategy):  # type: ignore[misc]
    """A Lightning strategy that trains with the topology and strategy of its DistributedTraining.

    The manifest sets the number of workers, and each uses one device. A standalone run trains on the first device.
    It serves the Trainer of both `lightning` and `pytorch_lightning`.

    Raises:
        UsageError: The Trainer asks for several devices, `sync_batchnorm` or a Tuner, or `fit` is called twice.

    Example:
        from paceline.integrations.lightning import PacelineStrategy

        Trainer(strategy=PacelineStrategy(), max_epochs=3).fit(module, loader)
    """

    strategy_name = "paceline"
    model: Any
    _layer_sync: Any

    def __init__(self) -> None:
        self._own_class = type(self)
        if lightning_packages.OTHER in sys.modules:  # Only `connect` learns which package's Trainer this serves.
            self.__class__ = lightning_packages.for_other_package(self._own_class)
        super().__init__(cluster_environment=_Workers())
        self.is_distributed = environment.is_worker()  # Lightning then adds a DistributedSampler.
        self._progress: LightningProgress | None = None
        self._loss: StepLoss | None = None
        self._default_folders: list[Any] = []
        pl.utilities.rank_zero_only.rank = paceline.rank()

    def connect(self, model: Any) -> None:
        """Attach the model, and use the defaults of the Lightning package that the model is from."""
        is_other = lightning_packages.is_of_other_package(model)
        self.__class__ = lightning_packages.for_other_package(self._own_class) if is_other else self._own_class
        super().connect(model)

    @property
    def root_device(self) -> torch.device:
        """Return this worker's device."""
        device: torch.device = self.parallel_devices[0]
        index = environment.selected_gpu()
        return device if index is None or device.type == "cpu" else torch.device(device.type, index)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        """Return the DistributedSampler arguments that select this worker's share of the data."""
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    def setup_environment(self) -> None:
        """Select the device, and drop the default group, for which `prepare_data` would create a gloo group."""
        if self.is_distributed:
            self._use_one_device()
        callbacks = self.lightning_module.trainer.callbacks
        if self.is_distributed and any(is_a(each, "BatchSizeFinder", "LearningRateFinder") for each in callbacks):
            raise UsageError("a Tuner's trial steps would be part of the training; run the search in a standalone run")
        self._default_folders += [each for each in callbacks if is_a(each, "ModelCheckpoint") and each.dirpath is None]
        super().setup_environment()
        if store_group.is_default():
            dist.destroy_process_group()

    def _use_one_device(self) -> None:
        """Keep the first of the devices that `devices="auto"` has found. Raises UsageError if the script chose more."""
        count = len(self.parallel_devices) if environment.selected_gpu() is None else 1
        if count not in (1, self.accelerator.auto_device_count()) or self._layer_sync is not None:
            raise UsageError(
                "PacelineStrategy uses one device per worker and no SyncBatchNorm; remove `devices` and "
                "`sync_batchnorm` from the Trainer, and set workers.replicas or the GPU limit in the manifest"
            )
        if count > 1:
            del self.parallel_devices[1:]
            script_warnings.warn("each worker uses one of its %d GPUs; to use all, start one worker per GPU", count)

    def model_to_device(self) -> None:
        """Move the model to this worker's device."""
        self.model.to(self.root_device)

    def barrier(self, name: str | None = None) -> None:
        """Wait for all workers. From the first barrier on, torch.distributed is initialized."""
        del name
        if self.is_distributed:
            environment.initialize_process_group()
            dist.barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of worker `src`."""
        if not self.is_distributed:
            return obj
        was_initialized = dist.is_initialized()
        environment.initialize_process_group()
        objects = [obj]
        dist.broadcast_object_list(objects, src)
        if not was_initialized:
            dist.destroy_process_group()
        return objects[0]

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all workers, in place."""
        if isinstance(tensor, torch.Tensor) and dist.is_initialized():
            if isinstance(reduce_op, str):
                reduce_op = getattr(dist.ReduceOp, "AVG" if reduce_op == "mean" else reduce_op.upper())
            dist.all_reduce(tensor, dist.ReduceOp.SUM if reduce_op is None else reduce_op, group)
        return tensor

    def process_dataloader(self, dataloader: Any) -> Any:
        """Let a loader's processes outlive SIGTERM, so that the worker can still reach a checkpoint."""
        is_saved = self.is_distributed and environment.training().launch.spec.checkpoint is not None
        if is_saved and isinstance(dataloader, DataLoader):
            if dataloader.worker_init_fn is None and os.environ.get("PL_SEED_WORKERS") == "1":
                # Lightning would add this afterwards, but only to a loader without such a function.
                dataloader.worker_init_fn = partial(lightning_packages.worker_init_function, rank=self.global_rank)
            survive_sigterm(dataloader)
        return dataloader

    def on_train_start(self) -> None:
        """Join the training, after Lightning has restored a checkpoint of its own, if any."""
        if not self.is_distributed:
            return
        trainer = self.lightning_module.trainer
        lightning_loop.check_trainer(trainer, pl.__version__)
        lightning_loop.restore_signal_handlers(trainer)
        for optimizer in self.optimizers:
            if type(optimizer).__module__.startswith("torch.optim.") and not isinstance(optimizer, torch.optim.LBFGS):
                optimizer.register_step_pre_hook(_call_closure_first)
        self._progress = LightningProgress(trainer, self._default_folders)
        self._progress.start()
        trainer.callbacks.insert(0, self._progress)
        lightning_loop.before_each_fetch(trainer, self._progress.loop.begin_fetch)
        self._loss = StepLoss(environment.training(), self.optimizers[0])
        # The mixed-precision plugin would take an optimizer on servers for a fused one, and refuse to clip.
        self.precision_plugin.clip_gradients = partial(pl.plugins.Precision.clip_gradients, self.precision_plugin)

    def on_exception(self, exception: BaseException) -> None:
        """Explain the error if Lightning failed to move an embedding table that is on the meta device.

        This is not checked earlier, because a hook may still initialize the table.
        """
        if isinstance(exception, NotImplementedError) and self.lightning_module is not None:
            environment.check_movable(self.lightning_module)
        super().on_exception(exception)

    def on_train_end(self) -> None:
        """Restore the Trainer's original callbacks."""
        if self._progress is not None:
            self.lightning_module.trainer.callbacks.remove(self._progress)

    def training_step(self, *arguments: Any, **keywords: Any) -> Any:
        """Run the module's `training_step`, which counts as the forward phase even if it does not call `forward`."""
        with self._progress.loop.forward() if self._progress is not None else nullcontext():
            return super().training_step(*arguments, **keywords)

    def optimizer_step(self, optimizer: Any, closure: Any, *arguments: Any, **keywords: Any) -> Any:
        """Make an optimizer step whose hooks see unscaled gradients.

        Lightning mistakes an optimizer that runs on servers for a fused one.
        """
        scaler = getattr(self.precision_plugin, "scaler", None)
        if self._progress is None or scaler is None or not lightning_loop.unscales_in_step(optimizer):
            return super().optimizer_step(optimizer, closure, *arguments, **keywords)

        def unscaled() -> Any:
            result = closure()
            if result is not None or not self.lightning_module.automatic_optimization:  # None skips the step.
                scaler.unscale_(optimizer)
            return result

        return super().optimizer_step(optimizer, unscaled, *arguments, **keywords)

    def pre_backward(self, closure_loss: torch.Tensor) -> None:
        """Record the loss, and start the backward phase."""
        if self._loss is not None:
            self._loss.add(closure_loss)
            environment.training().clock.enter("backward")

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Accumulate gradients locally."""
        with paceline.no_sync():
            yield

    def optimizer_state(self, optimizer: Any) -> Any:
        """Return the optimizer's state on worker 0, which alone saves it. It may have to come from the servers."""
        return super().optimizer_state(optimizer) if self.is_global_zero else {}

    def save_checkpoint(self, *arguments: Any, **keywords: Any) -> None:
        """Save a checkpoint of Lightning's own, on worker 0."""
        if self._progress is not None:
            self._progress.loop.request_snapshot()
        super().save_checkpoint(*arguments, **keywords)


class _Workers(lightning_packages.LightningEnvironment):  # type: ignore[misc]
    """The Lightning cluster environment with the ranks that Paceline has assigned."""

    @property
    def creates_processes_externally(self) -> bool:
        return True

    def world_size(self) -> int:
        return paceline.world_size()

    def global_rank(self) -> int:
        return paceline.rank()

    def local_rank(self) -> int:
        return paceline.local_rank()

    def node_rank(self) -> int:
        return environment.node_rank()

    def teardown(self) -> None:
        pass


def _call_closure_first(_: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Run Lightning's closure before Paceline's step hooks, so that they see a plain step with final gradients."""
    closure = keywords.get("closure")
    if closure is None:
        return None
    with torch.enable_grad():
        closure()
    return arguments, {**keywords, "closure": None}
