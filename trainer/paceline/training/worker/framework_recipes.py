"""Check scripts that call paceline.distribute() and shard() inside a framework's loop, instead of its integration.

They train, but the framework sees a single process and its progress is not in the checkpoint.
"""

from typing import Any

import torch

from paceline.base.terminal import script_warnings
from paceline_core.errors import UsageError

USE_TRAINER = (
    "use `from paceline.integrations.transformers import Trainer`, and remove paceline.distribute() and "
    "paceline.shard()"
)
USE_STRATEGY = (
    "use Trainer(strategy=PacelineStrategy()) from paceline.integrations.lightning, and remove paceline.distribute() "
    "and paceline.shard()"
)


def check_trainer_loader(loader: Any, rank: int, resumes: bool) -> None:
    """Warn or raise UsageError if this is the training loader of a Hugging Face Trainer."""
    seeding = getattr(loader, "worker_init_fn", None)
    if getattr(getattr(seeding, "func", seeding), "__module__", None) != "transformers.trainer_utils":
        return
    if any(getattr(part, "num_processes", 1) > 1 for part in (loader.batch_sampler, loader.dataset)):
        raise UsageError(f"the Trainer is already distributed and has sharded its data; {USE_TRAINER}")
    if resumes:
        raise UsageError(f"cannot resume, because the checkpoint lacks the Trainer's progress; {USE_TRAINER}")
    if rank == 0:
        script_warnings.warn(
            "the Trainer sees one process, so average_tokens_across_devices has no effect and Paceline's checkpoints "
            "cannot be resumed; %s",
            USE_TRAINER,
        )


def check_lightning_resume(model: torch.nn.Module) -> None:
    """Raise UsageError if the model is a LightningModule whose Trainer counts something that a resume would reset."""
    if not any(kind.__name__ == "LightningModule" for kind in type(model).__mro__):
        return
    trainer: Any = vars(model).get("_trainer")
    if trainer is None:
        return
    counted = {
        "max_steps": trainer.max_steps != -1,
        "accumulate_grad_batches": trainer.accumulate_grad_batches > 1,
        "a schedule by epochs": any(each.interval == "epoch" for each in trainer.lr_scheduler_configs),
        "early stopping": trainer.early_stopping_callback is not None,
    }
    if found := [name for name, is_used in counted.items() if is_used]:
        raise UsageError(
            f"cannot resume, because the checkpoint lacks Lightning's progress, which {found[0]} needs; {USE_STRATEGY}"
        )
