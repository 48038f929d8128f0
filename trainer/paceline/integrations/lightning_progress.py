"""Save and restore where a Lightning Trainer is in its loop."""

import logging
from typing import Any

from lightning.pytorch import Callback
from lightning.pytorch.utilities.model_helpers import is_overridden

from paceline._torch import lightning_loop
from paceline.checkpoint.random_states import random_states, set_random_states
from paceline.integrations import environment
from paceline.worker.framework_loop import FrameworkLoop

NAME = "paceline.integrations.lightning.PacelineStrategy"
log = logging.getLogger("paceline")


class LightningProgress(Callback):  # type: ignore[misc]
    """The progress of one call of `fit`. It must be the first callback, so that a step starts before the others run."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.loop = FrameworkLoop(environment.training(), NAME, self._capture)
        self._has_ended = False
        self._metrics: dict[
            str, Any
        ] = {}  # As of the last validation. Callbacks and schedulers may monitor them later.
        self._random_at_epoch_start: dict[str, Any] | None = None  # Some samplers draw their order from it.
        self._resumed_loop: dict[str, Any] | None = None  # Until the first batch after a resume.

    def start(self) -> None:
        """Join the training, and restore the Trainer if the run resumes."""
        trainer = self._trainer
        estimate = trainer.estimated_stepping_batches
        is_known = 0 < estimate < float("inf") and trainer.lightning_module.automatic_optimization
        total_steps = estimate - trainer.global_step if is_known else None
        saved = self.loop.start(trainer.lightning_module, trainer.optimizers, total_steps)
        if environment.training().launch.spec.checkpoint is not None and trainer.is_global_zero:
            self._warn_of_checkpoint_hooks()
        if saved is None:
            return
        if saved["workers"] != trainer.world_size:
            self._reshard(saved["loop"], saved["workers"])
        for name, owner in self._stateful().items():
            if saved["objects"].get(name):
                owner.load_state_dict(saved["objects"][name])
        lightning_loop.load_loop_state(trainer, saved["loop"])
        trainer.should_stop = saved["should_stop"]
        self._metrics = saved["metrics"]
        trainer.callback_metrics.update(saved["metrics"])
        self._resumed_loop = saved["loop"]
        self._random_at_epoch_start = saved["random"]
        if saved["random"] is not None:
            set_random_states(saved["random"])
        lightning_loop.skip_trained_batches(trainer)

    def on_train_epoch_start(self, *_: Any) -> None:
        """Remember the random state from which the epoch's order is drawn."""
        self._random_at_epoch_start = random_states()

    def on_train_batch_start(self, trainer: Any, _: Any, batch: Any, index: int) -> None:
        """Start a step, unless this batch adds to accumulated gradients."""
        self.loop.end_fetch([batch])
        if self._resumed_loop is not None:
            lightning_loop.end_restart(trainer, self._resumed_loop)
            self._resumed_loop = None
        if index % trainer.accumulate_grad_batches == 0:
            self.loop.begin_step()

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Stop once the training has made all its updates."""
        trainer.should_stop = trainer.should_stop or environment.training().is_over()

    def on_validation_end(self, trainer: Any, _: Any) -> None:
        """Show the validation metrics in Paceline's table."""
        self.loop.request_snapshot()
        self._metrics = dict(trainer.callback_metrics)
        environment.training().report({name: each for name, each in self._metrics.items() if name.startswith("val")})

    def on_train_end(self, *_: Any) -> None:
        """End the loop."""
        self._has_ended = True
        self._random_at_epoch_start = None
        self.loop.end()

    def _capture(self) -> dict[str, Any]:
        return {
            "loop": lightning_loop.loop_state(self._trainer, is_in_batch=not self._has_ended),
            "objects": {name: owner.state_dict() for name, owner in self._stateful().items()},
            "metrics": self._metrics,
            "random": self._random_at_epoch_start,
            "should_stop": bool(self._trainer.should_stop),
            "workers": self._trainer.world_size,
        }

    def _stateful(self) -> dict[str, Any]:
        trainer = self._trainer
        found = {f"callback {callback.state_key}": callback for callback in trainer.callbacks}
        found |= {f"scheduler {number}": each.scheduler for number, each in enumerate(trainer.lr_scheduler_configs)}
        found["precision"] = trainer.precision_plugin
        return found | ({"datamodule": trainer.datamodule} if trainer.datamodule is not None else {})

    def _reshard(self, loop: dict[str, Any], workers: int) -> None:
        """Convert the position in the epoch. A DistributedSampler's workers have used a prefix of one order."""
        trainer = self._trainer
        counts = loop["epoch_loop.batch_progress"]["current"]
        batches = counts["completed"] * workers // trainer.world_size
        counts.update(dict.fromkeys(counts, batches - batches % trainer.accumulate_grad_batches))

    def _warn_of_checkpoint_hooks(self) -> None:
        for owner in (self._trainer.lightning_module, *self._trainer.callbacks):
            if is_overridden("on_save_checkpoint", owner):
                log.warning(
                    "Paceline's checkpoints lack what %s.on_save_checkpoint adds; return it from a callback's "
                    "state_dict(), or register it with paceline.state()",
                    type(owner).__qualname__,
                )
