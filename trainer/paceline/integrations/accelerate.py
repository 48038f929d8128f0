"""Accelerate on Paceline: `from paceline.integrations.accelerate import Accelerator`."""

from typing import Any
from weakref import WeakSet

import accelerate
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paceline.base.parameters import trained_parameters
from paceline.integrations import environment, unsaved_state
from paceline.integrations.accelerate_base import AcceleratorWithoutDDP, connect_for_mesh
from paceline.integrations.other_models import OtherModels
from paceline.integrations.prepared_loader import PreparedBatches, PreparedLoader
from paceline.training.data.sharded_loader import ShardedLoader
from paceline.training.model.description import is_sharded
from paceline.training.worker.framework_loop import StepLoss, adapt_to_framework
from paceline_core.errors import UsageError

__all__ = ["Accelerator"]

NOT_PREPARED = "pass each optimizer to accelerator.prepare(), or the workers would train separately"

environment.prepare_for_accelerate()


class Accelerator(AcceleratorWithoutDDP):
    """An `accelerate.Accelerator` that trains with the topology and strategy of its DistributedTraining.

    It takes the same arguments. A standalone run gets a plain `accelerate.Accelerator`. The loop remains the script's,
    so use `paceline.epochs` and `paceline.completed_steps` as in any other loop.

    Raises:
        UsageError: It is configured for FSDP1, DeepSpeed or tensor parallelism, or an optimizer is prepared before
            its model or not at all.

    Example:
        from paceline.integrations.accelerate import Accelerator

        accelerator = Accelerator(gradient_accumulation_steps=4)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    """

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        connect_for_mesh(keywords.get("parallelism_config"))
        super().__init__(*arguments, **keywords)
        self.check_setup()
        self._loss: StepLoss | None = None
        self._saved_objects = 0
        self._other_models = OtherModels(self._models_without_optimizer)
        self._checked_optimizers = WeakSet[torch.optim.Optimizer]()
        register_optimizer_step_pre_hook(self._refuse_unprepared)
        if self.scaler is not None:
            self._include_in_checkpoints(self.scaler)

    def prepare(self, *objects: Any, device_placement: list[bool | None] | None = None) -> Any:
        """Prepare the objects, models first, so that an optimizer joins the training with its model in place."""
        order = sorted(range(len(objects)), key=lambda index: not isinstance(objects[index], torch.nn.Module))
        placements = device_placement and [device_placement[index] for index in order]
        prepared = super().prepare(*(objects[index] for index in order), device_placement=placements)
        if self.is_fsdp2:  # Accelerate shards the model, and replaces the optimizer's parameters, last.
            for optimizer in (each for each in objects if _is_new_optimizer(each)):
                for replaced in optimizer.state.keys() - set(trained_parameters(optimizer)):
                    if isinstance(replaced, torch.Tensor):  # Adagrad creates its state in its constructor.
                        del optimizer.state[replaced]
                self._distribute(optimizer)
        self._include_other_models()
        return prepared if len(objects) == 1 else tuple(prepared[order.index(index)] for index in range(len(objects)))

    def prepare_model(self, model: Any, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
        """Prepare a model, which checkpoints include even if it gets no optimizer."""
        prepared = super().prepare_model(model, device_placement, evaluation_mode)
        self._include_other_models()
        return prepared

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Join the training with this optimizer and the prepared models whose parameters it trains."""
        if not (self.is_fsdp2 or isinstance(optimizer, accelerate.optimizer.AcceleratedOptimizer)):
            self._distribute(optimizer)
        return super().prepare_optimizer(optimizer, device_placement)

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Wrap a scheduler, and include it in checkpoints."""
        if not isinstance(scheduler, accelerate.scheduler.AcceleratedScheduler):
            self._include_in_checkpoints(scheduler)
        return super().prepare_scheduler(scheduler)

    def prepare_data_loader(self, data_loader: Any, *arguments: Any, **keywords: Any) -> Any:
        """Let Accelerate shard a loader, and let Paceline track its position."""
        if isinstance(data_loader, ShardedLoader):
            return data_loader
        prepared = super().prepare_data_loader(data_loader, *arguments, **keywords)
        training = environment.training()
        has_seed = self.dataloader_config.data_seed is not None
        source = PreparedBatches(prepared, data_loader, training.script.loop.data_sets, has_seed, self.split_batches)
        return PreparedLoader(prepared, source, training)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return the loader, whose next iteration starts after `num_batches`."""
        if isinstance(dataloader, PreparedLoader):
            return dataloader.skip_once(num_batches)
        return super().skip_first_batches(dataloader, num_batches)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Include objects in `save_state` and in Paceline's checkpoints."""
        super().register_for_checkpointing(*objects)
        for each in objects:
            self._include_in_checkpoints(getattr(each, "scheduler", each))

    def register_save_state_pre_hook(self, hook: Any) -> Any:
        """Add a hook to `save_state`. Paceline's checkpoints do not call it, because its files are usually pickles."""
        unsaved_state.warn_of_uncalled([f"{getattr(hook, '__name__', type(hook).__name__)} of accelerator.save_state"])
        return super().register_save_state_pre_hook(hook)

    def register_load_state_pre_hook(self, hook: Any) -> Any:
        """Add a hook to `load_state`. A resume from Paceline's checkpoints does not call it."""
        unsaved_state.warn_of_uncalled([f"{getattr(hook, '__name__', type(hook).__name__)} of accelerator.load_state"])
        return super().register_load_state_pre_hook(hook)

    def backward(self, loss: torch.Tensor, **keywords: Any) -> None:
        """Compute gradients, and record the loss."""
        if self._loss is None:
            raise UsageError(NOT_PREPARED)
        self._other_models.watch()
        self._loss.add(loss.detach() / self.gradient_accumulation_steps)
        super().backward(loss, **keywords)

    def end_training(self) -> None:
        """Finish the trackers. With local steps, first merge the workers' models."""
        environment.training().loop_ended()
        super().end_training()

    def _distribute(self, optimizer: torch.optim.Optimizer) -> None:
        training = environment.training()
        trained = set(trained_parameters(optimizer))
        models = [model for model in self._models if not trained.isdisjoint(model.parameters())]
        if not models:
            raise UsageError("prepare an optimizer together with its model, or after it")
        training.distribute(models[0] if len(models) == 1 else torch.nn.ModuleList(models), optimizer, None)
        adapt_to_framework(training)
        self._loss = self._loss or StepLoss(training, optimizer)

    def _include_in_checkpoints(self, value: Any) -> None:
        _register(f"accelerate_{self._saved_objects}", value)
        self._saved_objects += 1

    def _include_other_models(self) -> None:
        if self._optimizers and self._models_without_optimizer():
            _register("accelerate_models", self._other_models)

    def _models_without_optimizer(self) -> dict[int, torch.nn.Module]:
        """Return the prepared models that checkpoints do not hold otherwise. A snapshot cannot hold a sharded one."""
        trained = {parameter for each in self._optimizers for parameter in trained_parameters(each)}
        registered = environment.training().script.modules().values()
        models = ((number, model) for number, model in enumerate(self._models) if not is_sharded(model))
        return {n: model for n, model in models if trained.isdisjoint(model.parameters()) and model not in registered}

    def _refuse_unprepared(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Refuse a step on a prepared model's parameters whose gradients nobody averages."""
        if optimizer in self._checked_optimizers:
            return
        self._checked_optimizers.add(optimizer)
        averaged = {parameter for each in self._optimizers for parameter in trained_parameters(each)}
        own = set(trained_parameters(optimizer)) - averaged
        if any(not own.isdisjoint(model.parameters()) for model in self._models):
            raise UsageError(NOT_PREPARED)


def _is_new_optimizer(value: object) -> bool:
    return isinstance(value, torch.optim.Optimizer) and not isinstance(value, accelerate.optimizer.AcceleratedOptimizer)


def _register(name: str, value: Any) -> None:
    training = environment.training()
    if training.launch.spec.checkpoint is not None or training.launch.resume is not None:
        training.register({name: value})


if not environment.is_worker():
    Accelerator = accelerate.Accelerator  # type: ignore[misc]
