"""Keep the progress of Lightning's Trainer, in the package lightning or pytorch_lightning.

A boundary is where one of Lightning's loops has finished an iteration: after a batch that has updated the weights and
any validation that follows it, and after an epoch. A checkpoint is written earlier, and Lightning guesses from its
counters how to continue. So a resume replaces them with the boundary's, and ends Lightning's restarting state.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from functools import partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from paceline.base._torch import compat
from paceline.base._torch.lightning_totals import EpochTotals
from paceline.keep_progress import fingerprints
from paceline.keep_progress._torch.deferred_files import Writer
from paceline.keep_progress._torch.replaced import raising_at_end, replaced, wrapped
from paceline.keep_progress.branch import NO_STEP_LEFT, OwnSettings
from paceline.keep_progress.framework_call import FrameworkCall
from paceline.keep_progress.keeper import LACKS, Keeper
from paceline.keep_progress.kept_state import TrainedObjects
from paceline.keep_progress.start_plan import CallDescription

TUNES = "it has a callback that tunes the learning rate or the batch size"
SAVES_IN_BACKGROUND = "AsyncCheckpointIO does not show when a checkpoint is complete; remove that plugin"
OTHER_OPTIMIZER = "that training had other settings of its optimizer"
REQUIRED = (
    "_checkpoint_connector._restore_modules_and_callbacks",
    "_checkpoint_connector.restore_training_state",
    "_logger_connector._callback_metrics",
    "fit_loop._data_source.dataloader",
    "fit_loop._last_train_dl_reload_epoch",
    "fit_loop._can_stop_early",
    "fit_loop.on_iteration_done",
    "fit_loop.epoch_loop.on_advance_end",
    "fit_loop.epoch_loop._results",
)
SETTINGS = (
    *("world_size", "precision", "max_steps", "max_epochs", "min_steps", "min_epochs", "global_step"),
    *("accumulate_grad_batches", "gradient_clip_val", "gradient_clip_algorithm", "limit_train_batches"),
    *("limit_val_batches", "val_check_interval", "check_val_every_n_epoch", "reload_dataloaders_every_n_epochs"),
)
ONLY_SHOW = ("ProgressBar", "ModelSummary", "LearningRateMonitor", "DeviceStatsMonitor", "ThroughputMonitor", "Timer")


def patch(module: ModuleType, keeper: Keeper) -> None:
    """Wrap `_run` in the module PACKAGE.trainer.trainer. Unlike `fit`, it runs in the ranks that Lightning starts."""
    original = module.Trainer._run
    package = sys.modules[module.__name__.removesuffix(".trainer.trainer")]

    @wraps(original)
    def run(trainer: Any, *arguments: Any, **keywords: Any) -> Any:
        if trainer.state.fn != "fit":
            return original(trainer, *arguments, **keywords)
        with keeper.framework_call(), ExitStack() as wrappers:
            if name := compat.first_missing(trainer, REQUIRED):
                keeper.cannot_keep(LACKS.format(library="lightning", version=package.__version__, name=name))
            else:
                KeptFit(package, keeper, trainer, wrappers)
            return original(trainer, *arguments, **keywords)

    module.Trainer._run = run


def _why_not(package: Any, trainer: Any) -> str:
    finders = package.callbacks.LearningRateFinder, package.callbacks.BatchSizeFinder
    if any(isinstance(each, finders) for each in trainer.callbacks):
        return TUNES
    return SAVES_IN_BACKGROUND if isinstance(trainer.strategy.checkpoint_io, package.plugins.AsyncCheckpointIO) else ""


def _has_workers(loader: Any) -> bool:
    """Return True if a loader keeps persistent workers that have started."""
    return getattr(loader, "persistent_workers", False) and getattr(loader, "_iterator", None) is not None


def _description(package: Any, trainer: Any) -> CallDescription:
    def loaders() -> list[Any]:
        given = trainer.fit_loop._data_source.dataloader()
        combined = package.utilities.CombinedLoader
        return list((given if isinstance(given, combined) else combined(given)).flattened)

    model = trainer.lightning_module
    settings = [{name: getattr(trainer, name) for name in SETTINGS}, model.hparams, trainer.datamodule]
    given = str(getattr(trainer.checkpoint_callback, "dirpath", None) or "")
    given = given or os.path.join(trainer.default_root_dir, "checkpoints")
    folder = Path(os.path.abspath("checkpoints" if "://" in given else given))
    outputs = [folder, *folder.parent.parent.glob("*/checkpoints")]  # A logger gives each start a new version.
    seed = os.environ.get("PL_GLOBAL_SEED")
    released = type(model).__name__, seed, trainer.max_steps, trainer.max_epochs, trainer.global_step
    return CallDescription(model, loaders, settings, outputs, released)


class KeptFit:
    """One call of Trainer.fit(). Its wrappers stay until `wrappers` is closed.

    It begins when Lightning restores its state, because the process group and the folders do not exist before that.
    """

    def __init__(self, package: Any, keeper: Keeper, trainer: Any, wrappers: ExitStack) -> None:
        self._package = package
        self._keeper = keeper
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._wrappers = wrappers
        self._save_checkpoint = trainer.save_checkpoint
        self._removals: dict[str, Callable[[], None]] = {}
        self._first_optimizers = ""
        self._unranked: list[tuple[Any, dict[str, Any]]] = []
        self._last_step = 0
        self._is_within_epoch = False
        self._call: FrameworkCall
        self._totals: EpochTotals
        self._wrap(trainer._checkpoint_connector, _restore_modules_and_callbacks=self._begin)

    def write_checkpoint(self, folder: Path) -> Path:
        """Have Lightning save into a folder, and return its checkpoint."""
        plugin = self._trainer.strategy.checkpoint_io
        # Lightning's own plugin would pass the whole file through the memory and the temporary folder.
        direct = {"save_checkpoint": lambda state, path, **_: torch.save(state, path)} if self.writers() else {}
        with replaced(plugin, **direct), raising_at_end((self._trainer.strategy, "save_checkpoint")):
            self._save_checkpoint(str(folder / "checkpoint.ckpt"), weights_only=False)
        return folder / "checkpoint.ckpt"

    def loop_state(self) -> dict[str, Any]:
        """Return the position of Lightning's loops, and the logged values that callbacks and schedulers may read."""
        loops = self._loop.state_dict()
        loaders = loops["state_dict"].pop("combined_loader", None)
        validation = self._loop.epoch_loop.val_loop._combined_loader
        return {
            "loops": loops,
            "is_within_epoch": self._is_within_epoch,
            "loaders": loaders if self._loop._data_fetcher.length is not None else None,  # A stream is a batch ahead.
            "fetched": self._loop._data_fetcher.fetched,
            "reloaded": self._loop._last_train_dl_reload_epoch,
            "validated": validation is not None and any(map(_has_workers, validation.flattened)),
            "should_stop": self._trainer.should_stop,
            "metrics": dict(self._trainer._logger_connector._callback_metrics),
            "totals": self._totals.state_dict(),
            "first_optimizers": self._first_optimizers,
        }

    def writers(self) -> list[Writer]:
        """Return the function that writes the checkpoint, unless the script has a plugin of its own for that."""
        plugin = self._trainer.strategy.checkpoint_io
        return [(torch, "save")] if type(plugin) is self._package.plugins.TorchCheckpointIO else []

    def loaded_names(self, *_: object) -> None:
        """Return None, because Lightning loads all weights."""

    def later_checkpoints(self) -> list[str]:
        """Return the checkpoints that are the best by some metric, which `ckpt_path="best"` may load."""
        callbacks = self._trainer.checkpoint_callbacks
        return [each.best_model_path for each in callbacks if getattr(each, "monitor", None) and each.best_model_path]

    def delete_old_checkpoints(self) -> None:
        """Delete the checkpoints that ModelCheckpoint has asked to delete."""
        while self._removals:
            self._removals.popitem()[1]()

    def _wrap(self, owner: object, **methods: Callable[..., Any]) -> None:
        self._wrappers.enter_context(wrapped(owner, **methods))

    def _begin(self, original: Callable[..., Any], path: Any = None, *arguments: Any) -> None:
        trainer = self._trainer
        call = self._call = FrameworkCall(self._keeper, trainer.strategy.root_device)
        describe = partial(_description, self._package, trainer)
        if reason := self._keeper.why_not() or _why_not(self._package, trainer):
            self._keeper.cannot_keep(reason)
        elif call.begin(trainer.world_size, trainer.lightning_module, describe):
            self._wrap_loops()
        if call.plan.is_branch:  # The earlier run's best checkpoints, scores and patience are not this one's.
            ranking = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks
            self._unranked = [(each, deepcopy(each.state_dict())) for each in ranking]
        if call.checkpoint and "weights_only" in inspect.signature(original).parameters and not any(arguments):
            arguments = (False,)  # The training has written this file, whose hyperparameters may be of any class.
        with call.loading():
            original(call.checkpoint or path, *arguments)

    def _wrap_loops(self) -> None:
        self._wrappers.push(partial(self._call.end, self))
        self._wrap(self._trainer, save_checkpoint=self._save)
        self._wrap(self._trainer.strategy, remove_checkpoint=self._defer_removal)
        self._wrap(self._trainer._checkpoint_connector, restore_training_state=self._restore_training_state)
        self._wrap(self._loop, run=self._run, on_run_start=self._on_train_start, on_advance_end=self._after_epoch)
        self._wrap(self._loop.epoch_loop, on_run_start=self._before_epoch, on_advance_end=self._after_batch)
        combined = self._package.utilities.CombinedLoader
        create, fetch = combined.__iter__, combined.__next__
        data = self._call.data

        def iterate(loader: Any) -> Any:
            if loader is self._loop._combined_loader:
                data.begin_epoch(loader.flattened, self._call.part.data if self._call.part else None)
            return create(loader)

        def next_batch(loader: Any) -> Any:
            return data.fetch(partial(fetch, loader)) if loader is self._loop._combined_loader else fetch(loader)

        self._wrappers.enter_context(replaced(combined, __iter__=iterate, __next__=next_batch))

    def _restore_training_state(self, original: Callable[[], None]) -> None:
        """Compare the optimizers' settings, which do not exist yet when the call is recognized, and then load."""
        self._first_optimizers = fingerprints.digest(list(map(fingerprints.of_optimizer, self._trainer.optimizers)))
        with self._call.loading():
            if (part := self._call.part) is not None and self._call.plan.is_branch:
                self._place_branch(part.loop)
            elif part is not None and part.loop["first_optimizers"] != self._first_optimizers:
                raise ValueError(OTHER_OPTIMIZER)
            original()
            if part is not None:
                self._loop.load_state_dict(part.loop["loops"])
            if self._call.plan.is_branch and self._is_done():
                raise ValueError(NO_STEP_LEFT)

    def _place_branch(self, saved: dict[str, Any]) -> None:
        """Note the script's own settings, and change the saved position of a branch to where it continues."""
        schedulers = [each.scheduler for each in self._trainer.lr_scheduler_configs]
        self._call.own_settings = OwnSettings(self._trainer.optimizers, schedulers)
        saved["should_stop"] = False
        if saved["is_within_epoch"] and not self._call.keeps_position():
            saved.update(is_within_epoch=False, loaders=None)
            for counts in saved["loops"]["epoch_progress"].values():
                counts.update(dict.fromkeys(counts, counts["started"]))
            progress = saved["loops"]["epoch_loop.batch_progress"]
            progress.update(current=dict.fromkeys(progress["current"], 0), is_last_batch=False)

    def _run(self, original: Callable[[], None]) -> None:
        """Wrap the loop over the epochs. Lightning would skip a finished training's hooks at its start and end."""
        if self._call.plan.is_last:
            self._loop.setup_data()
            self._loop.on_run_start()
            self._loop.on_run_end()
        else:
            original()

    def _on_train_start(self, original: Callable[[], None]) -> None:
        original()
        trainer = self._trainer
        model = trainer.lightning_module
        hidden = tuple(getattr(self._package.callbacks, name) for name in ONLY_SHOW)
        callbacks = [each for each in trainer.callbacks if not isinstance(each, hidden)]
        schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
        objects = TrainedObjects(
            model, trainer.optimizers, schedulers, getattr(trainer.precision_plugin, "scaler", None)
        )
        self._call.set_up(objects, callbacks, {"model": model, "datamodule": trainer.datamodule})
        self._totals = EpochTotals(trainer)
        self._last_step = trainer.global_step
        if (part := self._call.part) is None:
            return
        if part.loop["validated"]:  # Persistent workers draw their seed only when they start.
            self._loop.epoch_loop.val_loop.setup_data()
            for loader in self._loop.epoch_loop.val_loop._combined_loader.flattened:
                iter(loader)
        if not part.loop["is_within_epoch"]:
            if self._load_loaders():
                iter(self._loop._data_fetcher)  # The finished epoch's state applies to this iterator, and not the next.
            self._restore()

    def _before_epoch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        original(fetcher)
        if (part := self._call.part) is None:
            return
        is_stateful = self._load_loaders()
        iter(fetcher)
        if is_stateful:
            self._call.data.skip_replay(part.data)
        else:
            self._call.replay(fetcher)
        fetcher.fetched = part.loop["fetched"]
        self._restore()

    def _load_loaders(self) -> bool:
        """Restore loaders that have a `state_dict`. Return True if all have one."""
        assert self._call.part is not None
        states = self._call.part.loop["loaders"] or []
        if is_stateful := len(states) == len(self._loop._combined_loader.flattened):
            self._loop._combined_loader._load_state_dicts(states)
        return is_stateful

    def _restore(self) -> None:
        assert self._call.part is not None
        saved = self._call.part.loop
        epoch_loop = self._loop.epoch_loop
        self._loop.load_state_dict(saved["loops"])
        for loop in (self._loop, epoch_loop, epoch_loop.val_loop):
            loop.on_iteration_done()
        self._loop._last_train_dl_reload_epoch = saved["reloaded"]
        self._trainer.should_stop = saved["should_stop"]
        self._totals.load_state_dict(saved["totals"])
        self._trainer._logger_connector._callback_metrics.update(saved["metrics"])
        self._call.restore()
        for callback, state in self._unranked:
            callback.load_state_dict(state)

    def _save(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
        original(*arguments, **keywords)
        given = inspect.signature(original).bind(*arguments, **keywords).arguments
        path = str(given["filepath"])
        self._removals.pop(path, None)
        is_usable = not given.get("weights_only") and "://" not in path
        self._call.script_saved(Path(os.path.abspath(path)) if is_usable else None, self._trainer.global_step)

    def _defer_removal(self, original: Callable[[Any], None], path: Any) -> None:
        """Keep an older checkpoint until the new one is recorded."""
        self._removals[str(path)] = partial(original, path)

    def _after_batch(self, original: Callable[..., None], *arguments: Any) -> None:
        self._totals.add_restored()
        original(*arguments)
        has_stepped = self._trainer.global_step != self._last_step
        self._last_step = self._trainer.global_step
        if has_stepped and not (self._loop.epoch_loop._is_training_done or self._stops_early()):
            self._at_boundary(is_within_epoch=True, is_last=False)

    def _after_epoch(self, original: Callable[[], None]) -> None:
        self._totals.end_epoch()
        original()
        self._at_boundary(is_within_epoch=False, is_last=self._is_done() or self._stops_early())

    def _is_done(self) -> bool:
        trainer = self._trainer
        return bool(0 <= trainer.max_steps <= trainer.global_step or 0 <= trainer.max_epochs <= trainer.current_epoch)

    def _stops_early(self) -> bool:
        return bool(self._trainer.should_stop and self._loop._can_stop_early)

    def _at_boundary(self, is_within_epoch: bool, is_last: bool) -> None:
        self._is_within_epoch = is_within_epoch
        has_old_workers = self._trainer.current_epoch > 0 and any(
            map(_has_workers, self._loop._combined_loader.flattened)
        )
        self._call.at_boundary(self, self._trainer.global_step, is_last, has_old_workers)
