"""Keep the progress of transformers' Trainer and its subclasses.

A boundary is where Trainer has logged, evaluated and saved for a step, and after the last step of an epoch, where it
has done so for the epoch too. A callback runs too early for that, which is why private methods are wrapped.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import json
import os
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from functools import cache, partial, wraps
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.utils.data import DataLoader

from paceline.base._torch import compat
from paceline.keep_progress import generators, identity
from paceline.keep_progress._torch.deferred_files import DeferredFile, Writer
from paceline.keep_progress._torch.replaced import do_nothing, raising_at_end, replaced, wrapped
from paceline.keep_progress.branch import NO_STEP_LEFT, OwnSettings
from paceline.keep_progress.data_position import RECENT
from paceline.keep_progress.framework_call import FrameworkCall
from paceline.keep_progress.keeper import LACKS, Keeper
from paceline.keep_progress.kept_state import TrainedObjects
from paceline.keep_progress.start_plan import CallDescription

SEARCHES = "it searches for hyperparameters"
SEARCHES_BATCH_SIZE = "it sets auto_find_batch_size"
REQUIRED = (
    "_save_checkpoint",
    "_load_from_checkpoint",
    "_load_rng_state",
    "_load_callback_state",
    "_maybe_log_save_evaluate",
    "get_batch_samples",
    "callback_handler.on_train_begin",
)
WRITERS = (
    ("torch", "save"),
    ("safetensors.torch", "save_file"),
    ("transformers.modeling_utils", "safe_save_file"),
    ("peft.peft_model", "safe_save_file"),
)
TOTALS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")
OWN_STATE = ("max_steps", "num_train_epochs", "logging_steps", "eval_steps", "save_steps")
BEST_STATE = ("best_metric", "best_global_step", "best_model_checkpoint")
ONLY_SHOW = ("ProgressCallback", "NotebookProgressCallback", "JITCheckpointCallback")
SET_BY_SAVING = ("architectures", "dtype", "torch_dtype")  # In a model's configuration.
REPEATED_STREAM = "this release of Transformers cannot resume a stream after its first pass"


def patch(module: ModuleType, keeper: Keeper) -> None:
    """Wrap `train` in the module transformers.trainer."""
    original = module.Trainer.train

    @wraps(original)
    def train(trainer: Any, resume_from_checkpoint: Any = None, *arguments: Any, **keywords: Any) -> Any:
        with keeper.framework_call(), ExitStack() as wrappers:
            if reason := keeper.why_not() or _why_not(module, trainer):
                keeper.cannot_keep(reason)
            else:
                call = FrameworkCall(keeper, trainer.args.device)
                if call.begin(trainer.args.world_size, trainer.model, partial(_description, trainer)):
                    KeptTrainer(module, call, trainer, wrappers)
                    resume_from_checkpoint = call.checkpoint or resume_from_checkpoint
            return original(trainer, resume_from_checkpoint, *arguments, **keywords)

    module.Trainer.train = train


def _why_not(module: ModuleType, trainer: Any) -> str:
    if name := compat.first_missing(trainer, REQUIRED) or compat.first_missing(module, ["skip_first_batches"]):
        return LACKS.format(library="transformers", version=sys.modules["transformers"].__version__, name=name)
    if trainer.args.auto_find_batch_size:
        return SEARCHES_BATCH_SIZE
    return SEARCHES if trainer.hp_search_backend is not None else ""


@cache
def _accept_numbered_cpus() -> None:
    """Let torch.load map tensors to the device cpu:0, which Transformers 5.17 and earlier ask for on several CPUs."""
    torch.serialization.register_package(11, do_nothing, lambda data, to: data if to.startswith("cpu:") else None)


def _description(trainer: Any) -> CallDescription:
    def loaders() -> list[Any]:
        data = SimpleNamespace(dataset=trainer.train_dataset, collate_fn=trainer.data_collator)
        return [trainer.get_train_dataloader() if trainer.train_dataset is None else data]

    args = trainer.args
    config = getattr(getattr(trainer.model, "config", None), "__dict__", {})
    settings = [
        {"world_size": args.world_size, "batch_size": args.train_batch_size, "trainer": type(trainer).__name__},
        identity.deciding_arguments(vars(args)),
        {name: value for name, value in config.items() if name not in SET_BY_SAVING},
        *(getattr(trainer.optimizer, "param_groups", None) or ()),
        getattr(trainer.data_collator, "__dict__", {}),
        trainer,
    ]
    try:
        examples = len(trainer.train_dataset)
    except (TypeError, NotImplementedError):  # A stream may only pretend to have a length.
        examples = None
    released = type(trainer).__name__, args.seed, args.learning_rate, args.max_steps, args.num_train_epochs, examples
    outputs = [Path(os.path.abspath(args.output_dir))]
    return CallDescription(trainer.model, loaders, settings, outputs, released)


class KeptTrainer:
    """One call of Trainer.train() whose progress is kept. Its wrappers stay until `wrappers` is closed."""

    def __init__(self, module: ModuleType, call: FrameworkCall, trainer: Any, wrappers: ExitStack) -> None:
        self._call = call
        self._trainer = trainer
        self._save_checkpoint = trainer._save_checkpoint
        self._rotations: list[Callable[[], None]] = []
        self._iterators: tuple[object, Iterator[Any]] = None, iter(())  # Trainer's, and the one that follows it.
        self._epoch = 0
        self._is_within_epoch = False
        self._last_step = call.plan.step  # For which Trainer has last logged, evaluated and saved.
        self._running_loss: torch.Tensor | None = None
        self._unlogged_loss: torch.Tensor | None = None
        self._loading = wrappers.enter_context(ExitStack())  # It ends once Trainer has loaded.

        def wrap(owner: object, **methods: Callable[..., Any]) -> None:
            wrappers.enter_context(wrapped(owner, **methods))

        wrap(trainer, _save_checkpoint=self._save, _maybe_log_save_evaluate=self._after_step)
        wrap(trainer, get_batch_samples=self._get_batches, _init_training_state=self._first_position)
        wrap(trainer.callback_handler, on_train_begin=self._on_train_begin, on_epoch_begin=self._on_epoch_begin)
        wrap(module, skip_first_batches=self._skip, rotate_checkpoints=self._defer_rotation)
        wrap(trainer, _rotate_checkpoints=self._defer_rotation)  # Its place before Transformers 5.
        wrappers.push(partial(call.end, self))
        if call.checkpoint:
            _accept_numbered_cpus()
        if call.part is not None:
            wrappers.enter_context(replaced(trainer, _load_rng_state=do_nothing, _load_callback_state=do_nothing))
            wrappers.enter_context(replaced(trainer.args, eval_on_start=False, ignore_data_skip=False))
            if call.part.has_all_trained(trainer.model):
                wrappers.enter_context(replaced(trainer, _load_from_checkpoint=do_nothing))
            self._loading.enter_context(call.loading())
            if call.is_of_branch and trainer.args.max_steps > 0:
                wrap(trainer, set_initial_training_values=partial(_with_more_epochs, call.part.loop))
        if call.plan.is_branch:
            wrap(trainer, create_scheduler=self._note_own_settings)
            self._place_branch()

    def write_checkpoint(self, folder: Path) -> Path:
        """Have Trainer save into a folder, without a rotation, an upload or a callback. Return its checkpoint."""
        trainer = self._trainer
        settings = {"output_dir": str(folder), "save_only_model": False, "push_to_hub": False}
        rotations = list(self._rotations)
        # A subclass may note the checkpoint's path in the state, where the script would take it for its own.
        state = copy.copy(trainer.state)
        state.best_global_step = None
        with replaced(trainer.args, **settings), replaced(trainer, state=state, current_flos=trainer.current_flos):
            save = raising_at_end((trainer, "_save"), (torch, "save"))(self._save_checkpoint)
            save(trainer.model_wrapped, None)
        self._rotations = rotations
        return folder / f"checkpoint-{trainer.state.global_step}"

    def loop_state(self) -> dict[str, Any]:
        """Return the position of Trainer's loop and its totals."""
        trainer = self._trainer
        fields = (each.name for each in dataclasses.fields(trainer.state))
        return {
            "epoch": self._epoch,
            "is_within_epoch": self._is_within_epoch,
            "state": {name: getattr(trainer.state, name) for name in fields if name != "stateful_callbacks"},
            "totals": {name: getattr(trainer, name) for name in TOTALS if hasattr(trainer, name)},
            "running_loss": self._running_loss,
            "evaluated": list(getattr(trainer, "_eval_dataloaders", ())),
        }

    def writers(self) -> list[Writer]:
        """Return the functions that write the weights and the optimizer's state."""
        return [(sys.modules.get(module), name) for module, name in WRITERS]

    def loaded_names(self, checkpoint: Path, deferred: Sequence[DeferredFile]) -> Collection[str] | None:
        """Return the names in the weights' files. Trainer loads no tensor that it has saved under another name."""
        trainer = self._trainer
        if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled or any(checkpoint.glob("pytorch_model*.bin")):
            return None
        names = {name for file in deferred if file.name.match("model*.safetensors") for name in file.state}
        for file in checkpoint.glob("model*.safetensors"):
            with file.open("rb") as opened:
                names.update(json.loads(opened.read(int.from_bytes(opened.read(8), "little"))))
        return names

    def later_checkpoints(self) -> list[str]:
        """Return the best checkpoint, if Trainer will load it."""
        best = self._trainer.state.best_model_checkpoint
        return [best] if best and self._trainer.args.load_best_model_at_end else []

    def delete_old_checkpoints(self) -> None:
        """Make the rotations that Trainer has asked for."""
        while self._rotations:
            self._rotations.pop(0)()

    def _place_branch(self) -> None:
        """Change the saved position of a branch to the one at which it continues."""
        assert self._call.part is not None
        loop = self._call.part.loop
        args = self._trainer.args
        # A training that has ended within an epoch continues there.
        epoch, fraction = divmod(loop["state"]["epoch"], 1)
        is_same = loop["state"]["train_batch_size"] == args.train_batch_size
        is_same &= self._call.part.data["batches"] % args.gradient_accumulation_steps == 0
        loop["is_within_epoch"] = bool(fraction) and self._call.keeps_position(is_same)
        loop["epoch"] = int(epoch) + (bool(fraction) and not loop["is_within_epoch"])

    def _note_own_settings(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        scheduler = original(*arguments, **keywords)
        self._call.own_settings = OwnSettings([scheduler.optimizer], [scheduler])
        return scheduler

    def _renew_state(self, loop: dict[str, Any]) -> None:
        """Keep the earlier run's limits, intervals and best checkpoint out of a branch. Raises ValueError."""
        trainer = self._trainer
        state = trainer.state
        if state.global_step >= state.max_steps or loop["epoch"] >= state.num_train_epochs:
            raise ValueError(NO_STEP_LEFT)
        if trainer._train_batch_size != trainer.args.train_batch_size:
            raise ValueError("this release of Transformers keeps the checkpoint's batch size; give the same one")
        state.compute_steps(trainer.args, state.max_steps)
        loop["state"] |= {name: getattr(state, name) for name in OWN_STATE} | dict.fromkeys(BEST_STATE)
        loop["state"]["train_batch_size"] = trainer.args.train_batch_size

    def _first_position(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Wrap the method that returns the finished epochs and batches. Trainer only derives them from the step."""
        position = original(*arguments, **keywords)
        if self._call.plan.is_last:
            return sys.maxsize, 0
        if (part := self._call.part) is None:
            return position
        return part.loop["epoch"], part.data["batches"] if part.loop["is_within_epoch"] else 0

    def _on_train_begin(self, original: Callable[..., Any], *arguments: Any) -> Any:
        self._loading.close()
        control = original(*arguments)
        trainer = self._trainer
        call = self._call
        callbacks = [
            each
            for each in trainer.callback_handler.callbacks
            if type(each).__name__ not in ONLY_SHOW
            and not type(each).__module__.startswith("transformers.integrations")
        ]
        objects = TrainedObjects(trainer.model, [trainer.optimizer], [trainer.lr_scheduler], trainer.accelerator.scaler)
        call.set_up(objects, callbacks, {"trainer": trainer, "model": trainer.model})
        call.data.generators = generators.of_data([self._loader])
        if call.part is None:
            if call.plan.is_last:  # The checkpoint is one of release 0.6.0.
                trainer._load_rng_state(call.checkpoint)
            return control
        loop = call.part.loop
        with call.loading():
            if loop["epoch"] and not (
                self._has_length() or call.plan.is_last or hasattr(trainer, "_init_training_state")
            ):
                raise ValueError(REPEATED_STREAM)
            if call.plan.is_branch:
                self._renew_state(loop)
        # Persistent workers draw their seed only when they start.
        started = [trainer.get_eval_dataloader(None if name == "eval" else name) for name in loop["evaluated"]]
        for loader in (*started, *([self._loader] if loop["epoch"] else [])):
            if getattr(loader, "persistent_workers", False):
                base = getattr(loader, "base_dataloader", loader)
                # A subclass's generator would start them only at its first batch.
                (DataLoader.__iter__ if inspect.isgeneratorfunction(base.__iter__) else iter)(base)
        if not loop["is_within_epoch"]:
            self._restore()
        return control

    def _on_epoch_begin(self, original: Callable[..., Any], *arguments: Any) -> Any:
        control = original(*arguments)
        self._call.data.begin_epoch([self._loader], self._call.part.data if self._call.part else None)
        return control

    def _skip(self, original: Callable[..., Any], loader: Any, count: int, *arguments: Any) -> Any:
        """Wrap the function that skips batches without reading them. Leave those to the replay that it must read."""
        if self._call.part is not None:
            # Skipping creates another loader, so persistent workers would start only in the next epoch.
            has_state = getattr(loader, "persistent_workers", False) or self._call.plan.is_data_random
            must_read_all = not self._has_length() or (has_state and loader.num_workers > 0)
            count = 0 if must_read_all else max(0, count - RECENT - 1)
        self._call.data.batches = count
        return original(loader, count, *arguments) if count else loader

    def _get_batches(
        self, original: Callable[..., Any], iterator: Iterator[Any], *arguments: Any, **keywords: Any
    ) -> Any:
        call = self._call
        if call.plan.is_last:  # Without `_init_training_state`, a finished training begins another epoch.
            self._trainer.control.should_training_stop = True
            return [], None
        if iterator is not self._iterators[0]:
            self._iterators = iterator, call.data.following(iterator)
        if call.part is not None:
            call.replay(self._iterators[1])
            self._restore()
        return original(self._iterators[1], *arguments, **keywords)

    def _restore(self) -> None:
        assert self._call.part is not None
        trainer = self._trainer
        loop = self._call.part.loop
        vars(trainer.state).update(loop["state"])
        vars(trainer).update(loop["totals"])
        if hasattr(trainer, "_tr_loss"):
            trainer._tr_loss.copy_(loop["running_loss"])
        elif self._call.plan.is_last:
            trainer._total_loss_scalar += loop["running_loss"].item()
        else:  # It is a local variable of the loop, which `_after_step` gets.
            self._unlogged_loss = loop["running_loss"]
        self._call.restore()

    def _save(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
        original(*arguments, **keywords)
        trainer = self._trainer
        step = trainer.state.global_step
        path = Path(os.path.abspath(trainer.args.output_dir), f"checkpoint-{step}")
        self._call.script_saved(None if trainer.args.save_only_model else path, step)

    def _defer_rotation(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
        """Keep the older checkpoints until the new one is recorded. Trainer would not wait for the other ranks."""
        self._rotations.append(partial(original, *arguments, **keywords))

    def _after_step(self, original: Callable[..., Any], loss: torch.Tensor, *arguments: Any, **keywords: Any) -> None:
        """Wrap the method that Trainer calls after each step, and once more at the end of each epoch."""
        if self._call.plan.is_last:
            return
        if self._unlogged_loss is not None:
            loss += self._unlogged_loss
            self._unlogged_loss = None
        original(loss, *arguments, **keywords)
        state, control = self._trainer.state, self._trainer.control
        self._is_within_epoch = state.global_step != self._last_step
        self._last_step = state.global_step
        ends_epoch = float(state.epoch or 0).is_integer() or control.should_epoch_stop or control.should_training_stop
        if self._is_within_epoch and ends_epoch:
            return
        self._running_loss = loss
        self._epoch = (keywords["epoch"] if "epoch" in keywords else arguments[3]) + (not self._is_within_epoch)
        is_last = not self._is_within_epoch and (control.should_training_stop or self._epoch >= state.num_train_epochs)
        has_old_workers = self._epoch > 0 and getattr(self._loader, "persistent_workers", False)
        self._call.at_boundary(self, state.global_step, is_last, has_old_workers)

    @property
    def _loader(self) -> Any:
        return self._trainer.callback_handler.train_dataloader

    def _has_length(self) -> bool:
        return not isinstance(getattr(self._loader, "dataset", None), torch.utils.data.IterableDataset)


def _with_more_epochs(loop: dict[str, Any], original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Wrap the method that counts the epochs for `max_steps`. It assumes that each earlier epoch has had all steps."""
    epochs, *others = original(*arguments, **keywords)
    return min(sys.maxsize, epochs + loop["epoch"]), *others
