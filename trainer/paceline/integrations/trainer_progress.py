"""Save and restore where a Hugging Face Trainer is in its loop."""

import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from transformers.trainer_callback import ExportableState

from paceline.base.terminal import script_warnings
from paceline.integrations import environment, unsaved_state
from paceline.integrations._torch import trainer_loop
from paceline.integrations.accelerate_base import order_by_epoch
from paceline.integrations.unsaved_state import is_custom
from paceline.training.checkpoint.random_states import random_states, set_random_states
from paceline.training.model import state_values
from paceline.training.worker.framework_loop import FrameworkLoop

# The fields of TrainerState that record progress. The others follow from the arguments.
STATE_FIELDS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "log_history",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)


class TrainerProgress:
    """A tracker of the progress of one call of `Trainer.train`. The constructor joins the training.

    `totals` returns the sums of losses and time that the Trainer keeps in private attributes, as entries of the state.
    """

    def __init__(self, trainer: Any, name: str, totals: Callable[[], dict[str, Any]], steps_per_epoch: int) -> None:
        self._trainer = trainer
        self._totals = totals
        self._epoch = 0
        self._batches = 0  # Those of the epoch that were trained on.
        self._random_at_epoch_start: dict[str, Any] | None = None  # Some samplers draw their order from it.
        self._samples_per_step = trainer.get_total_train_batch_size(trainer.args)
        # A stream has no length, so Trainer gives it endless epochs of `max_steps` each.
        self._steps_per_epoch = None if trainer.state.num_train_epochs == sys.maxsize else steps_per_epoch
        self._extra_steps = 0  # The steps made, minus those that epochs of the current length would have taken.
        self.added_epochs = 0  # Trainer's range of epochs has a fixed end, so it starts earlier by this many.
        self._custom_callbacks = [type(each).__name__ for each in self._callbacks() if is_custom(each, "state")]
        unsaved_state.warn_of_uncalled(self._own_checkpoint_hooks())
        args = trainer.args
        budget = f"{args.num_train_epochs:g} epochs" if args.max_steps < 0 else f"{args.max_steps} steps"
        environment.record_loop(budget, trainer.train_dataset, self._samples_per_step // args.world_size)
        self.loop = FrameworkLoop(environment.training(), name, self._capture)
        remaining = trainer.state.max_steps - trainer.state.global_step
        self.saved = self.loop.start(trainer.model, [trainer.optimizer], remaining)

    def restore_position(self) -> tuple[int, int]:
        """Restore the Trainer's state and callbacks, and return the epoch and batch at which it continues."""
        saved = self.saved
        assert saved is not None
        trainer = self._trainer
        vars(trainer.state).update(saved["state"])
        for callback, attributes in zip(self._callbacks(), saved["callbacks"], strict=False):
            vars(callback).update(attributes)
        if trainer.args.restore_callback_states_from_checkpoint:
            for callback, arguments in zip(self._callbacks(), saved.get("callback_arguments", ()), strict=False):
                vars(callback).update({name: value for name, value in arguments.items() if name in vars(callback)})
        self._forget_missing_best()
        trainer.current_flos = saved["flos"]
        trainer.args.eval_on_start = False
        self._epoch = saved["epoch"]
        self._batches = 0 if trainer.args.ignore_data_skip else self._batches_to_skip(saved["samples"])
        self._random_at_epoch_start = saved["random"]
        self._fit_budget(saved)
        if saved["stopped_early"]:
            unsaved_state.warn_of_early_stop()
        if saved["stopped_early"] or trainer.state.global_step >= trainer.state.max_steps:
            return trainer.state.num_train_epochs, 0
        return self._epoch - self.added_epochs, self._batches

    def restore_schedule(self) -> None:
        """Restore the scheduler and the loss scale, which the Trainer creates after it has set its position."""
        assert self.saved is not None
        self._trainer.lr_scheduler.load_state_dict(self.saved["scheduler"])
        scaler = self._trainer.accelerator.scaler
        if scaler is not None and self.saved["scaler"]:
            scaler.load_state_dict(self.saved["scaler"])

    def begin_epoch(self, loader: Any, epoch: int, skipped: int) -> None:
        """Handle the start of an epoch, whose first `skipped` batches were trained on earlier."""
        if self._random_at_epoch_start is not None:
            set_random_states(self._random_at_epoch_start)
        self._random_at_epoch_start = random_states()
        self._epoch = epoch
        self._batches = skipped
        order_by_epoch(loader, self._trainer.args.seed, epoch)
        if skipped:  # Trainer sets the epoch on a loader that skips, through which it does not reach the samplers.
            for owner in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
                if (set_epoch := getattr(owner, "set_epoch", None)) is not None:
                    set_epoch(epoch)

    def fetch(self, source: Iterator[Any], count: int) -> list[Any]:
        """Return up to `count` batches, and start the step that trains on them."""
        self.loop.begin_fetch()
        batches = list(islice(source, count))
        self.loop.end_fetch(batches)
        if batches:
            self.loop.begin_step()
            for name in self._custom_callbacks:
                unsaved_state.avoid_replay(f"the state of {name}")
        self._batches += len(batches)
        return batches

    def end_epoch(self, batches_per_epoch: int) -> None:
        """Handle the end of an epoch, or of the training within one."""
        is_complete = self._steps_per_epoch is not None and self._batches >= batches_per_epoch
        if is_complete or not self._trainer.control.should_training_stop:
            self._epoch += 1
            self._batches = 0
            self._random_at_epoch_start = None

    def _capture(self) -> dict[str, Any]:
        trainer = self._trainer
        state = trainer.state
        scaler = trainer.accelerator.scaler
        return {
            "state": {name: getattr(state, name) for name in STATE_FIELDS},
            "callbacks": [callback.state().get("attributes", {}) for callback in self._callbacks()],
            "callback_arguments": [_savable(callback.state().get("args", {})) for callback in self._callbacks()],
            "scheduler": trainer.lr_scheduler.state_dict(),
            "scaler": scaler.state_dict() if scaler is not None else None,
            "epoch": self._epoch,
            "samples": self._batches * self._samples_per_step // trainer.args.gradient_accumulation_steps,
            "samples_per_step": self._samples_per_step,
            "steps_per_epoch": self._steps_per_epoch,
            "extra_steps": self._extra_steps,
            "random": self._random_at_epoch_start,
            **self._totals(),
            "flos": trainer.current_flos,
            "stopped_early": trainer.control.should_training_stop and state.global_step < state.max_steps,
        }

    def _fit_budget(self, saved: Mapping[str, Any]) -> None:
        """Correct the Trainer's step or epoch limit after a resume in which the steps per epoch have changed.

        Trainer assumes that all epochs are equally long, and would not end where its arguments say.
        """
        length = self._steps_per_epoch
        if length is None:
            return
        state = self._trainer.state
        args = self._trainer.args
        self._extra_steps = saved.get("extra_steps", 0)
        if (saved.get("steps_per_epoch", length), saved["samples_per_step"]) != (length, self._samples_per_step):
            in_epoch = min(length, self._batches // args.gradient_accumulation_steps)
            self._extra_steps = state.global_step - self._epoch * length - in_epoch
        if args.max_steps < 0:
            state.max_steps += self._extra_steps
            environment.training().correct_total_steps(self._extra_steps)
        elif self._extra_steps < 0:
            self.added_epochs = math.ceil((state.max_steps - self._extra_steps) / length) - state.num_train_epochs
            state.num_train_epochs += self.added_epochs

    def _own_checkpoint_hooks(self) -> list[str]:
        """Return the methods with which the script may keep state in Trainer's checkpoints, but not in Paceline's."""
        trainer = self._trainer
        callbacks = (each for each in trainer.callback_handler.callbacks if not isinstance(each, ExportableState))
        hooks = [(trainer, name) for name in trainer_loop.LOAD_HOOKS] + [(each, "on_save") for each in callbacks]
        return [f"{type(owner).__name__}.{name}" for owner, name in hooks if is_custom(owner, name)]

    def _forget_missing_best(self) -> None:
        """Forget the best checkpoint if its folder is gone, as Trainer's own resume does.

        A replacement worker keeps it, so that its state stays equal to the other workers'.
        """
        state = self._trainer.state
        best = state.best_model_checkpoint
        if best is not None and not os.path.isdir(best) and not environment.training().launch.incarnation:
            state.best_model_checkpoint = None
            if state.is_world_process_zero:
                script_warnings.warn(
                    "the best checkpoint so far, %s, no longer exists and cannot be loaded at the end", best
                )

    def _batches_to_skip(self, samples: int) -> int:
        steps: int = samples // self._samples_per_step
        return steps * int(self._trainer.args.gradient_accumulation_steps)

    def _callbacks(self) -> list[Any]:
        return [each for each in self._trainer.callback_handler.callbacks if isinstance(each, ExportableState)]


def _savable(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that can be saved in a snapshot. The script passes the others again when it resumes."""
    found = {}
    for name, value in arguments.items():
        with suppress(TypeError):
            state_values.check(value)
            found[name] = value
    return found
