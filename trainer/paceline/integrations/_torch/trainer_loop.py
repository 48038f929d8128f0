"""Check the private parts of transformers.Trainer that Paceline's subclass needs, without importing Transformers."""

from collections.abc import Callable, Sequence
from inspect import signature
from typing import Any

from paceline.base._torch import compat
from paceline_core.errors import UsageError

# The methods that divide Trainer's loop, with the arguments that the subclass passes on by position.
POSITIONAL = {
    "_init_training_state": (
        "max_steps",
        "num_update_steps_per_epoch",
        "num_train_epochs",
        "resume_from_checkpoint",
        "trial",
    ),
    "_prepare_for_training": ("max_steps", "train_dataloader", "resume_from_checkpoint"),
    "_finalize_training": ("trial", "num_train_samples", "start_time"),
}
# The arguments of `_run_epoch` that the subclass uses by name.
EPOCH_KEYWORDS = (
    "epoch",
    "epochs_trained",
    "resume_from_checkpoint",
    "steps_in_epoch",
    "steps_trained_in_current_epoch",
    "train_dataloader",
)
TOTALS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged")  # They exist from the first epoch on.
# The methods in which a subclass loads state of its own from Trainer's checkpoints.
LOAD_HOOKS = ("_load_from_checkpoint", "_load_optimizer_and_scheduler", "_load_callback_state", "_load_scaler")
FEATURE = "Paceline's Trainer"


def check_methods(trainer: Any, version: str) -> None:
    """Raise UsageError if this Trainer class lacks a method of the loop, or takes other arguments in one."""
    if missing := _missing_method(trainer):
        raise UsageError(
            f"{compat.unsupported(missing, FEATURE, 'transformers', version)}. To keep your version, run the script "
            "unmodified, with Transformers' own Trainer: see docs/torch-distributed.md"
        )


def _missing_method(trainer: Any) -> str | None:
    if name := compat.first_missing(trainer, [*POSITIONAL, "_run_epoch"]):
        return f"Trainer.{name}"
    for name, arguments in POSITIONAL.items():
        if not _takes_in_order(getattr(trainer, name), arguments):
            return f"Trainer.{name}({', '.join(arguments)})"
    for keyword in EPOCH_KEYWORDS:
        try:
            signature(trainer._run_epoch).bind_partial(**{keyword: None})
        except TypeError:
            return f"argument {keyword} in Trainer._run_epoch"
    return None


def resume_problem(trainer: Any, base: type, version: str) -> str | None:
    """Return why a Trainer in its first epoch could not be resumed, or None. `base` is transformers.Trainer."""
    name = compat.first_missing(trainer, TOTALS) or compat.first_missing(base, ["_maybe_log_save_evaluate"])
    return name and compat.unsupported(f"Trainer.{name}", "resuming", "transformers", version)


def _takes_in_order(method: Callable[..., Any], arguments: Sequence[str]) -> bool:
    """Return True if a method accepts these arguments by position. They may have been renamed, but not moved."""
    try:
        bound = signature(method).bind(None, *arguments)
    except TypeError:
        return False
    return all(bound.arguments.get(name) == name for name in arguments if name in bound.signature.parameters)
