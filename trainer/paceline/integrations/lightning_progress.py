"""Save and restore where a Lightning Trainer is in its loop."""

import math
from collections.abc import Collection, Mapping
from typing import Any

from paceline.base._torch.lightning_totals import EpochTotals
from paceline.base.terminal import script_warnings
from paceline.integrations import environment, unsaved_state
from paceline.integrations._torch import lightning_loop
from paceline.integrations.lightning_objects import LightningObjects
from paceline.integrations.lightning_packages import is_a, pl
from paceline.integrations.model_changes import ModelChanges
from paceline.training.checkpoint.random_states import random_states, set_random_states
from paceline.training.worker.framework_loop import FrameworkLoop
from paceline_core.errors import UsageError

NAME = "paceline.integrations.lightning.PacelineStrategy"


class LightningProgress(pl.Callback):  # type: ignore[misc]
    """The progress of one call of `fit`. It must be the first callback, so that a step starts before the others run."""

    def __init__(self, trainer: Any, default_folders: Collection[Any]) -> None:
        self._trainer = trainer
        self._objects = LightningObjects(trainer, default_folders)
        self._changes = ModelChanges(trainer.lightning_module, trainer.optimizers)
        self._totals = EpochTotals(trainer)
        self.loop = FrameworkLoop(environment.training(), NAME, self._capture, self._changes)
        self._has_ended = False
        self._may_have_grown = False  # The hooks of an epoch or a validation have run since the last batch.
        self._metrics: dict[str, Any] = {}  # As of the last validation. Callbacks and schedulers may monitor them.
        self._random_at_epoch_start: dict[str, Any] | None = None  # Some samplers draw their order from it.
        self._resumed_loop: dict[str, Any] | None = None  # Until the first batch after a resume.
        self._unfinished: dict[str, Any] | None = None  # The epoch that `max_steps` has cut short.
        self._with_custom_state = self._objects.with_custom_state()

    def start(self) -> None:
        """Join the training, and restore the Trainer if the run resumes."""
        trainer = self._trainer
        estimate = trainer.estimated_stepping_batches
        is_known = 0 < estimate < float("inf") and trainer.lightning_module.automatic_optimization
        total_steps = estimate - trainer.global_step if is_known else None
        self._record_loop()
        saved = self.loop.start(trainer.lightning_module, trainer.optimizers, total_steps)
        prunings = [each for each in trainer.callbacks if is_a(each, "ModelPruning")]
        if problem := lightning_loop.resume_problem(trainer, prunings, pl.__version__):
            if saved is not None:
                raise UsageError(problem)
            script_warnings.warn("%s", problem)  # A run that is never interrupted trains correctly.
        unsaved_state.warn_of_uncalled(self._objects.uncalled_hooks())
        if saved is not None:
            self._restore(saved)
            if is_known and trainer.max_epochs > 0 and math.isfinite(trainer.num_training_batches):
                environment.training().correct_total_steps(self._last_step(saved["loop"]) - estimate)

    def on_train_epoch_start(self, *_: Any) -> None:
        """Remember the random state from which the epoch's order is drawn."""
        self._random_at_epoch_start = random_states()
        self._may_have_grown = True

    def on_train_batch_start(self, trainer: Any, _: Any, batch: Any, index: int) -> None:
        """Start a step, unless this batch adds to accumulated gradients."""
        self.loop.end_fetch([batch])
        if self._resumed_loop is not None:
            lightning_loop.end_restart(trainer, self._resumed_loop)
            self._resumed_loop = None
        if self._may_have_grown and self._changes.has_grown():
            environment.training().restart_all_on_loss("a callback has pruned the model or added a parameter group")
        self._may_have_grown = False
        if index % trainer.accumulate_grad_batches == 0:
            self.loop.begin_step()

    def on_before_optimizer_step(self, *_: Any) -> None:
        """Forbid replaying this step if the script keeps state that may depend on the weights."""
        for name in self._totals.in_use()[:1]:
            unsaved_state.avoid_replay(f"the epoch's totals of logged values and metrics, such as {name}")
        for name in self._with_custom_state:
            unsaved_state.avoid_replay(f"the state of {name}")

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Stop once the training has made all its updates."""
        self._totals.add_restored()
        trainer.should_stop = trainer.should_stop or environment.training().is_over()

    def on_train_epoch_end(self, trainer: Any, *_: Any) -> None:
        """Complete the epoch's totals before other callbacks read them, and remember where a longer run continues."""
        self._totals.end_epoch()
        if 0 <= trainer.max_steps <= trainer.global_step and (batches := lightning_loop.unfinished_batches(trainer)):
            self._unfinished = {
                "step": trainer.global_step,
                "batches": batches,
                "random": self._random_at_epoch_start,
                "totals": self._totals.state_dict(),
            }

    def on_validation_end(self, trainer: Any, _: Any) -> None:
        """Show the validation metrics in Paceline's table."""
        self.loop.request_snapshot()
        self._may_have_grown = True
        self._metrics = dict(trainer.callback_metrics)
        environment.training().report({name: each for name, each in self._metrics.items() if name.startswith("val")})

    def on_train_end(self, *_: Any) -> None:
        """End the loop, before another callback can change the weights, for example to their average."""
        self._has_ended = True
        self._random_at_epoch_start = None
        self.loop.end()

    def _record_loop(self) -> None:
        """Record the budget and the data, with which a resume is compared. Several loaders have no single size."""
        trainer = self._trainer
        limits = {"epochs": trainer.max_epochs, "steps": trainer.max_steps}
        budget = " or ".join(f"{limit} {unit}" for unit, limit in limits.items() if limit >= 0) or "no limit"
        loader = trainer.train_dataloader
        batch_size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        per_step = batch_size and batch_size * trainer.accumulate_grad_batches
        environment.record_loop(budget, getattr(loader, "dataset", None), per_step)

    def _last_step(self, loop: Mapping[str, Any]) -> int:
        """Return the step at which a resumed run ends. Lightning's estimate assumes equally long epochs."""
        trainer = self._trainer
        length = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        made = min(length, loop["epoch_loop.batch_progress"]["current"]["completed"] // trainer.accumulate_grad_batches)
        last = trainer.global_step + (trainer.max_epochs - trainer.current_epoch) * length - made
        return int(last if trainer.max_steps < 0 else min(last, trainer.max_steps))

    def _capture(self) -> dict[str, Any]:
        return {
            "loop": lightning_loop.loop_state(self._trainer, is_in_batch=not self._has_ended),
            **self._objects.capture(),
            "totals": self._totals.state_dict(),
            "accumulation": self._trainer.accumulate_grad_batches,
            "metrics": self._metrics,
            "random": self._random_at_epoch_start,
            "should_stop": bool(self._trainer.should_stop),
            "workers": self._trainer.world_size,
            "unfinished": self._unfinished,
        }

    def _restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the Trainer. The checkpoints of earlier releases lack some keys."""
        trainer = self._trainer
        unfinished = saved.get("unfinished")
        if saved["should_stop"] and saved["random"] is None:
            unsaved_state.warn_of_early_stop()
        elif unfinished is not None and not 0 <= trainer.max_steps <= unfinished["step"]:
            lightning_loop.reopen_epoch(saved["loop"], unfinished["batches"])
            saved = {**saved, "random": unfinished["random"], "totals": unfinished["totals"]}
        else:
            self._unfinished = unfinished
        if saved["workers"] != trainer.world_size:
            self._reshard(saved["loop"], saved["workers"], saved.get("accumulation", trainer.accumulate_grad_batches))
        lightning_loop.load_loop_state(trainer, saved["loop"])
        self._objects.restore(saved)
        self._metrics = saved["metrics"]
        trainer.callback_metrics.update(saved["metrics"])
        self._resumed_loop = saved["loop"]
        self._random_at_epoch_start = saved["random"]
        if saved["random"] is not None:  # Otherwise the loop had ended.
            with environment.alone(environment.training().launch.incarnation > 0):
                lightning_loop.reload_training_data(trainer)
            set_random_states(saved["random"])
            self._objects.repeat_epoch_start()
            self._objects.restore(saved)  # The hooks needed the state, and may have advanced it a second time.
        self._objects.restore_optimization(saved)
        for name in self._totals.load_state_dict(saved.get("totals")):
            self._objects.warn(f"what the metric {name} had seen in this epoch", "its state is a list, or too large")
        trainer.should_stop = saved["should_stop"]
        self._may_have_grown = True
        lightning_loop.skip_trained_batches(trainer)

    def _reshard(self, loop: dict[str, Any], workers: int, accumulation: int) -> None:
        """Convert the position in the epoch. A DistributedSampler's workers have used a prefix of one order."""
        counts = loop["epoch_loop.batch_progress"]["current"]
        batches = counts["completed"] * workers // self._trainer.world_size
        counts.update(dict.fromkeys(counts, batches - batches % accumulation))
