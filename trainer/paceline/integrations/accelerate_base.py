"""The changes to Accelerate that the Accelerate and Trainer integrations share."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import accelerate
import torch
from accelerate.data_loader import DataLoaderDispatcher

from paceline.data.loader_processes import survive_sigterm
from paceline.data.sampling import mix
from paceline.integrations import environment
from paceline.model.description import NEEDS_WHOLE_MODEL
from paceline.worker.framework_loop import clip_grad_norm
from paceline_core.errors import UsageError

environment.only_on_local_main(accelerate.PartialState, "is_local_main_process")


class AcceleratorWithoutDDP(accelerate.Accelerator):  # type: ignore[misc]
    """An Accelerator that leaves gradient averaging to Paceline. It adds no state, and needs a Paceline worker."""

    def check_setup(self) -> None:
        """Raise UsageError if Accelerate is configured in a way that Paceline cannot train with."""
        workers = environment.training().launch.world_size
        if self.num_processes != workers:
            raise UsageError(
                f"Accelerate was set up for {self.num_processes} of {workers} workers; import paceline.integrations "
                "before creating TrainingArguments, an Accelerator or a PartialState"
            )
        if not self.distributed_type.value.startswith(("MULTI_", "NO")) or self.parallelism_config is not None:
            raise UsageError(NEEDS_WHOLE_MODEL.format("paceline.integrations"))

    def prepare_model(self, model: Any, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
        """Prepare a model without wrapping it in DistributedDataParallel, which is all that evaluation mode omits."""
        del evaluation_mode
        return super().prepare_model(model, device_placement, evaluation_mode=True)

    def prepare_optimizer(self, optimizer: Any, device_placement: bool | None = None) -> Any:
        """Wrap a distributed optimizer. Placing its state would fetch it from the servers and load it again."""
        del device_placement
        return super().prepare_optimizer(optimizer, device_placement=False)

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
        """Clip the mean gradient. With parameter servers, the returned norm is that of this worker's gradient."""
        if norm_type != 2:
            return super().clip_grad_norm_(parameters, max_norm, norm_type)
        self.unscale_gradients()
        return clip_grad_norm(environment.training(), parameters, max_norm)


def order_by_epoch(loader: Any, seed: int, epoch: int) -> None:
    """Make a prepared loader's order depend only on the seed and the epoch, so that a resumed run repeats it."""
    if (generator := getattr(loader, "synchronized_generator", None)) is not None:
        generator.manual_seed(mix(seed, epoch))
        loader.rng_types = [kind for kind in loader.rng_types or () if kind != "generator"]
    if type(loader) is DataLoaderDispatcher or getattr(loader, "rng_types", None):
        environment.training().restart_all_on_loss()  # It broadcasts from worker 0, also while it skips batches.
