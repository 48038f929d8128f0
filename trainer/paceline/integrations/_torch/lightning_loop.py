"""The private parts of Lightning's Trainer that PacelineStrategy needs. This module does not import Lightning."""

from collections.abc import Callable, Iterable
from typing import Any

from paceline.base._torch import compat
from paceline.base.terminal import script_warnings
from paceline_core.errors import UsageError

# Attributes of the Trainer, once its fit loop has started.
FOR_TRAINING = ("_signal_connector.teardown", "fit_loop.epoch_loop._results")
OPTIONAL = {
    "fit_loop.epoch_loop._broadcast_sigterm_tensor": "fetching and timing batches without waiting for other workers",
    "lightning_module._current_fx_name": "saving and restoring the state of hooks",
}
FOR_RESUME = (
    "fit_loop._combined_loader.flattened",
    "fit_loop._data_fetcher.fetched",
    "fit_loop._should_reload_train_dl",
    "fit_loop.epoch_loop._results.reset",
    "fit_loop.epoch_loop.batch_progress.current.completed",
    "fit_loop.epoch_loop.on_load_checkpoint",
    "fit_loop.load_state_dict",
    "fit_loop.on_iteration_done",
    "fit_loop.reset",
)
FOR_RELOAD = ("fit_loop._last_train_dl_reload_epoch", "fit_loop.epoch_progress.current", "fit_loop.setup_data")
OF_PRUNING = ("_use_lottery_ticket_hypothesis", "_parameters_to_prune", "_resample_parameters")


def check_trainer(trainer: Any, version: str) -> None:
    """Raise UsageError if this Lightning lacks a required attribute, and warn about missing optional ones."""
    if name := compat.first_missing(trainer, FOR_TRAINING):
        raise UsageError(compat.unsupported(f"Trainer.{name}", "PacelineStrategy", "lightning", version))
    for name, feature in OPTIONAL.items():
        if compat.first_missing(trainer, [name]):
            script_warnings.warn("%s", compat.unsupported(f"Trainer.{name}", feature, "lightning", version))


def resume_problem(trainer: Any, prunings: Iterable[Any], version: str) -> str | None:
    """Return why a Trainer with these ModelPruning callbacks could not be resumed, or None."""
    reloads = FOR_RELOAD if trainer.reload_dataloaders_every_n_epochs else ()
    for owner, names in [(trainer, (*reloads, *FOR_RESUME)), *((each, OF_PRUNING) for each in prunings)]:
        if name := compat.first_missing(owner, names):
            return compat.unsupported(f"{type(owner).__name__}.{name}", "resuming", "lightning", version)
    return None


def restore_signal_handlers(trainer: Any) -> None:
    """Remove Lightning's SIGTERM handler, because it could start a collective in the middle of another one."""
    trainer._signal_connector.teardown()


def unscales_in_step(optimizer: Any) -> bool:
    """Return True if Lightning leaves it to this optimizer to unscale its gradients."""
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))


def before_each_fetch(trainer: Any, hook: Callable[[], None]) -> None:
    """Call `hook` in place of the broadcast before each batch, which would make all workers wait for each other."""
    trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = hook


def loop_state(trainer: Any, is_in_batch: bool) -> dict[str, Any]:
    """Return the fit loop's progress, just after a batch was fetched if `is_in_batch`, or else after the loop."""
    state: dict[str, Any] = trainer.fit_loop.state_dict()
    state["state_dict"] = {}  # A stateful loader is already past the fetched batch.
    progress = state["epoch_loop.batch_progress"]
    progress["is_last_batch"] = False
    if is_in_batch:
        for counts in (progress["total"], progress["current"]):
            counts.update(dict.fromkeys(counts, counts["ready"] - 1))
    else:
        progress["current"] = dict.fromkeys(progress["current"], 0)
    return state


def unfinished_batches(trainer: Any) -> int:
    """Return the number of batches after which the epoch that is ending was cut short, or 0 if it is complete."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    batches: int = progress.current.completed
    return 0 if progress.is_last_batch or batches >= trainer.num_training_batches else batches


def reopen_epoch(state: dict[str, Any], batches: int) -> None:
    """Edit an ended loop's `loop_state` so that it is `batches` into its last epoch, instead of past that epoch."""
    for counts in (state["epoch_progress"]["total"], state["epoch_progress"]["current"]):
        counts["processed"] -= 1
        counts["completed"] -= 1
    progress = state["epoch_loop.batch_progress"]
    progress["current"] = dict.fromkeys(progress["current"], batches)


def load_loop_state(trainer: Any, state: dict[str, Any]) -> None:
    """Restore the result of `loop_state`, in `on_train_start`."""
    trainer.fit_loop.load_state_dict(state)
    trainer.fit_loop.reset()


def call_hook(trainer: Any, owner: Any, hook: str, *arguments: Any) -> None:
    """Call a hook of one callback or of the module, in which `self.log` works as it does when Lightning calls it."""
    module = trainer.lightning_module
    before = module._current_fx_name
    module._current_fx_name = hook
    try:
        getattr(owner, hook)(*(() if owner is module else (trainer, module)), *arguments)
    finally:
        module._current_fx_name = before


def repeat_lottery_reset(pruning: Any, epoch: int) -> None:
    """Repeat the lottery ticket reset of pruned parameters, if a ModelPruning callback made one before this epoch.

    The caller restores the parameters' values afterwards.

    On a CPU, a reset makes the parameters share memory with the callback's originals, which changes all later resets.
    """
    resets = pruning._use_lottery_ticket_hypothesis
    has_reset = any(map(resets, range(epoch))) if callable(resets) else resets
    is_pruned = any(hasattr(module, f"{name}_mask") for module, name in pruning._parameters_to_prune)
    if has_reset and is_pruned and not pruning._resample_parameters:
        pruning.apply_lottery_ticket_hypothesis()


def reload_training_data(trainer: Any) -> None:
    """With `reload_dataloaders_every_n_epochs`, recreate the training loader as of the epoch of its last reload."""
    loop = trainer.fit_loop
    if not loop._should_reload_train_dl:
        return
    counts = loop.epoch_progress.current
    epoch = counts.completed  # It is `trainer.current_epoch`.
    counts.completed -= (epoch - loop._last_train_dl_reload_epoch) % trainer.reload_dataloaders_every_n_epochs
    try:
        loop.setup_data()
    finally:
        counts.completed = epoch


def skip_trained_batches(trainer: Any) -> None:
    """Restart the training data in the current epoch, and read the batches that were trained on."""
    loop = trainer.fit_loop
    fetcher = loop._data_fetcher
    if trainer.current_epoch:  # Otherwise Lightning's own iterator is the one that the first epoch used.
        for loader in loop._combined_loader.flattened:
            for owner in (loader, getattr(loader, "batch_sampler", None)):
                set_epoch = getattr(getattr(owner, "sampler", None), "set_epoch", None)
                if set_epoch is not None:
                    set_epoch(trainer.current_epoch)
        iter(fetcher)
    trained = loop.epoch_loop.batch_progress.current.completed
    for _ in range(trained):
        next(fetcher, None)
    fetcher.fetched -= trained  # The epoch loop adds them again.


def end_restart(trainer: Any, state: dict[str, Any]) -> None:
    """End Lightning's restarting state in a resumed epoch, in which it would not step a plateau scheduler."""
    trainer.fit_loop.on_iteration_done()
    trainer.fit_loop.epoch_loop.on_load_checkpoint(state["epoch_loop.state_dict"])
