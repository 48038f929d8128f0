"""Hugging Face's Trainer on Paceline: `from paceline.integrations.transformers import Trainer`."""

import logging
import os
import re
import time
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import torch
import transformers

from paceline import local_rank
from paceline.base._torch.sharding import reshard
from paceline.base.terminal import script_warnings
from paceline.integrations import environment, unsaved_state
from paceline.integrations._torch import trainer_loop
from paceline.integrations.accelerate_base import AcceleratorWithoutDDP, connect_for_mesh
from paceline.integrations.trainer_progress import TrainerProgress
from paceline.training.worker.framework_loop import StepLoss

__all__ = ["Seq2SeqTrainer", "Trainer"]

NAME = "paceline.integrations.transformers.Trainer"
EVALUATION_METRIC = re.compile(r"eval_.*(?<!_per_second)(?<!time)")
log = logging.getLogger("paceline")

environment.prepare_for_accelerate()
environment.only_on_local_main(transformers.TrainingArguments, "should_log", "should_save")


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A `transformers.Trainer` that trains with the topology and strategy of its DistributedTraining.

    It takes the same arguments. In a standalone run it behaves exactly like its base class. To combine it with another
    subclass, list it first: `class MyTrainer(Trainer, trl.SFTTrainer)`.

    Raises:
        UsageError: The arguments ask for FSDP1, DeepSpeed or tensor parallelism, or `train` is called twice.

    Example:
        from paceline.integrations.transformers import Trainer

        Trainer(model=model, args=TrainingArguments("out"), train_dataset=data).train()
    """

    model: Any
    _progress: TrainerProgress | None = None  # Set once a Paceline worker trains.
    _has_totals = False  # The totals of a resumed run have been restored.

    def create_accelerator_and_postprocess(self) -> None:
        """Create an Accelerator that leaves gradient averaging to Paceline."""
        if environment.is_worker():
            connect_for_mesh(getattr(self.args, "parallelism_config", None))
        super().create_accelerator_and_postprocess()
        if not environment.is_worker():
            return
        trainer_loop.check_methods(transformers.Trainer, transformers.__version__)
        self.accelerator.__class__ = AcceleratorWithoutDDP  # Trainer offers no way to choose the class.
        self.accelerator.check_setup()
        spec = environment.training().launch.spec
        if self.args.average_tokens_across_devices and (spec.knobs.local or not spec.knobs.waits_for_all):
            self.args.average_tokens_across_devices = False
            if self.args.process_index == 0:
                log.warning("average_tokens_across_devices is off, because %s does not average each step", spec.mode)

    def is_local_process_zero(self) -> bool:
        """Return True on the first worker of each pod, even if all of them have the device index 0."""
        return bool(super().is_local_process_zero()) and local_rank() == 0

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: torch.device) -> Any:
        """Fetch the batches of one step, and mark the step's start before their tokens are counted."""
        if self._progress is not None:
            epoch_iterator = iter(self._progress.fetch(epoch_iterator, num_batches))
        return super().get_batch_samples(epoch_iterator, num_batches, device)

    def training_step(self, *arguments: Any, **keywords: Any) -> Any:
        """Compute one batch's gradients, and record its loss."""
        loss = super().training_step(*arguments, **keywords)
        if self._progress is not None:
            self._step_loss.add(loss)
            # Every Trainer has this total, and only logs it, so it is no reason to restart all workers.
            unsaved_state.warn_if_replaying("the next `loss` that Trainer logs, and its final `train_loss`")
        return loss

    def log(self, logs: dict[str, float], *arguments: Any, **keywords: Any) -> None:
        """Log as usual, and show evaluation metrics in Paceline's table."""
        metrics = {name: value for name, value in logs.items() if EVALUATION_METRIC.fullmatch(name)}
        if self._progress is not None and metrics:
            environment.training().report(metrics)
        super().log(logs, *arguments, **keywords)

    def _move_model_to_device(self, model: torch.nn.Module, *arguments: Any, **keywords: Any) -> None:
        if environment.is_worker():
            environment.check_movable(model)
        super()._move_model_to_device(model, *arguments, **keywords)

    def _init_training_state(self, max_steps: int, num_update_steps_per_epoch: int, *more: Any, **keywords: Any) -> Any:
        position = super()._init_training_state(max_steps, num_update_steps_per_epoch, *more, **keywords)
        if not environment.is_worker():
            return position
        if self.is_fsdp_enabled:  # Trainer would shard the model only after it has chosen where to resume.
            self.model = self.model_wrapped = self.accelerator.shard_model(self.model)
            reshard(self.model)
        self.create_optimizer()
        self._progress = TrainerProgress(self, NAME, self._totals, num_update_steps_per_epoch)
        self._began = time.monotonic()
        self._step_loss = StepLoss(environment.training(), self.optimizer)
        return self._progress.restore_position() if self._progress.saved else position

    def _prepare_for_training(
        self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: str | None, *more: Any, **keywords: Any
    ) -> Any:
        if self._progress is None:
            return super()._prepare_for_training(max_steps, train_dataloader, resume_from_checkpoint, *more, **keywords)
        resumes = self._progress.saved is not None  # Paceline's checkpoint takes precedence.
        folder = None if resumes else resume_from_checkpoint
        max_steps = self.state.max_steps if resumes else max_steps  # The schedule ends with the last epoch.
        with self.accelerator.preparing_again(self.optimizer) if self.is_fsdp_enabled else nullcontext():
            prepared = super()._prepare_for_training(max_steps, train_dataloader, folder, *more, **keywords)
        if resumes:
            self._progress.restore_schedule()
        return prepared

    def _run_epoch(self, **keywords: Any) -> None:
        progress = self._progress
        if progress is None:
            super()._run_epoch(**keywords)
            return
        keywords["epoch"] += progress.added_epochs
        keywords["epochs_trained"] += progress.added_epochs
        is_first = keywords["epoch"] == keywords["epochs_trained"]
        if is_first and (problem := trainer_loop.resume_problem(self, transformers.Trainer, transformers.__version__)):
            script_warnings.warn("%s", problem)
        if is_first and progress.saved is not None:
            # Trainer skips batches only if it has a folder to resume from. It finds no random state in this one.
            keywords["resume_from_checkpoint"] = os.devnull
            self._restore_totals()
        skipped = keywords["steps_trained_in_current_epoch"] if is_first else 0
        progress.begin_epoch(keywords["train_dataloader"], keywords["epoch"], skipped)
        super()._run_epoch(**keywords)
        progress.end_epoch(keywords["steps_in_epoch"])

    def _maybe_log_save_evaluate(self, *arguments: Any, **keywords: Any) -> None:
        if self._progress is not None:
            if self.control.should_evaluate or self.control.should_save:
                self._progress.loop.request_snapshot()
            self.control.should_training_stop |= environment.training().is_over()
        super()._maybe_log_save_evaluate(*arguments, **keywords)

    def _finalize_training(
        self, trial: Any, num_train_samples: int, start_time: float, *more: Any, **keywords: Any
    ) -> Any:
        if self._progress is not None:
            self._restore_totals()  # The run may have resumed after its last epoch.
            self._progress.loop.end()
            start_time -= self._earlier_seconds()  # The speeds are those of all the steps that the loss covers.
        return super()._finalize_training(trial, num_train_samples, start_time, *more, **keywords)

    def _totals(self) -> dict[str, Any]:
        """Return the loss since the last log entry with that entry's step, and the loss and time since the start."""
        return {
            "unlogged": (self._tr_loss.item(), self._globalstep_last_logged),
            "logged": (self._total_loss_scalar, getattr(self, "_initial_global_step", 0)),
            "seconds": self._earlier_seconds() + time.monotonic() - self._began,
        }

    def _restore_totals(self) -> None:
        """Restore the result of `_totals`, once. Trainer resets these values just before its first epoch."""
        saved = self._progress.saved if self._progress is not None else None
        if saved is None or self._has_totals:
            return
        self._has_totals = True
        unlogged_loss, last_logged = saved["unlogged"]
        self._tr_loss += unlogged_loss
        self._globalstep_last_logged: int = last_logged
        # An earlier release's checkpoint has no logged total, so the final loss covers the steps since the last entry.
        logged_loss, first_step = saved.get("logged") or (0.0, last_logged)
        self._total_loss_scalar: float = logged_loss
        self._initial_global_step = first_step

    def _earlier_seconds(self) -> float:
        saved = self._progress.saved if self._progress is not None else None
        return float(saved.get("seconds") or 0) if saved is not None else 0.0


class Seq2SeqTrainer(Trainer, transformers.Seq2SeqTrainer):  # type: ignore[misc]
    """A `transformers.Seq2SeqTrainer` that trains like this module's `Trainer`.

    Example:
        from paceline.integrations.transformers import Seq2SeqTrainer

        Seq2SeqTrainer(model=model, args=Seq2SeqTrainingArguments("out"), train_dataset=data).train()
    """
