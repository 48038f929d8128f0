"""Save and restore the objects of a Lightning Trainer as its own checkpoints do, but without pickling."""

import copy
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from inspect import isroutine
from pathlib import PurePath
from typing import Any

import torch

from paceline.base.terminal import script_warnings
from paceline.integrations import environment
from paceline.integrations._torch import lightning_loop
from paceline.integrations.lightning_packages import is_a, overrides, pl
from paceline.integrations.unsaved_state import is_custom
from paceline.training.model import state_values
from paceline_core.errors import PacelineError


class LightningObjects:
    """The callbacks, data module, schedulers and precision plugin of one Trainer, and its checkpoint hooks.

    `default_folders` are the ModelCheckpoint callbacks whose folder Lightning has chosen.
    """

    def __init__(self, trainer: Any, default_folders: Collection[Any]) -> None:
        self._trainer = trainer
        self._default_folders = default_folders
        self._warned = set[str]()

    def capture(self) -> dict[str, Any]:
        """Return the state of all objects that can be saved, and warn about the others."""
        objects = {}
        for name, owner in (self._extensions() | self._optimization()).items():
            with self._or_warn(f"the state of {name}"):
                objects[name] = _checked(owner.state_dict())
        return {"objects": objects, "hooks": self._call_save_hooks()}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the callbacks, the data module, and what checkpoint hooks have added."""
        self._call_load_hooks(saved.get("hooks"))
        for name, owner in self._extensions().items():
            if state := saved["objects"].get(name):
                if is_a(owner, "ModelCheckpoint") and self._continues_in(owner, state.get("dirpath")):
                    owner.dirpath = state["dirpath"]
                with self._or_warn(f"the state of {name}"):
                    owner.load_state_dict(copy.deepcopy(state))

    def restore_optimization(self, saved: Mapping[str, Any]) -> None:
        """Restore the schedulers, which a callback may have replaced, and the loss scale."""
        for name, owner in self._optimization().items():
            if state := saved["objects"].get(name):
                owner.load_state_dict(state)

    def repeat_epoch_start(self) -> None:
        """Call the hooks that started the resumed epoch again, and keep the model's values as they are.

        The hooks set what no checkpoint holds, such as gradient accumulation, a loss weight or a dataset's epoch.
        """
        module = self._trainer.lightning_module
        values = {name: tensor.detach().to("cpu", copy=True) for name, tensor in _tensors(module).items()}
        for callback in self._trainer.callbacks:
            if is_a(callback, "ModelPruning"):
                lightning_loop.repeat_lottery_reset(callback, self._trainer.current_epoch)
        for owner in self._owners("on_train_epoch_start"):
            if not is_a(owner, "BaseFinetuning"):  # ModelChanges has restored its work.
                with self._or_warn(f"the effect of {type(owner).__qualname__}.on_train_epoch_start"):
                    lightning_loop.call_hook(self._trainer, owner, "on_train_epoch_start")
        for name, tensor in _tensors(module).items():
            before = values.get(name)
            if before is not None and before.shape == tensor.shape and not torch.equal(before, tensor.cpu()):
                tensor.detach().copy_(before)

    def uncalled_hooks(self) -> list[str]:
        """Return the script's checkpoint hooks that are not called, because their owner has only one of the two."""
        hooks = ("on_save_checkpoint", "on_load_checkpoint")
        called = self._owners(*hooks)
        found = ((owner, hook) for hook in hooks for owner in self._owners(hook) if owner not in called)
        return [f"{type(owner).__name__}.{hook}" for owner, hook in found if is_custom(owner, hook)]

    def with_custom_state(self) -> list[str]:
        """Return the names of the callbacks and the module whose saved state the script defines."""
        callbacks = [each for each in self._trainer.callbacks if is_custom(each, "state_dict")]
        return [type(each).__name__ for each in callbacks + self._owners("on_save_checkpoint", "on_load_checkpoint")]

    def warn(self, what: str, reason: object) -> None:
        """Warn once, on worker 0 or a replacement, that something is not restored."""
        if what not in self._warned and (self._trainer.is_global_zero or environment.training().launch.incarnation):
            script_warnings.warn("a resumed run does not get back %s: %s", what, reason)
        self._warned.add(what)

    def _extensions(self) -> dict[str, Any]:
        trainer = self._trainer
        found = {f"callback {callback.state_key}": callback for callback in trainer.callbacks}
        return found | ({"datamodule": trainer.datamodule} if trainer.datamodule is not None else {})

    def _optimization(self) -> dict[str, Any]:
        configs = enumerate(self._trainer.lr_scheduler_configs)
        schedulers = {f"scheduler {number}": config.scheduler for number, config in configs}
        return schedulers | {"precision": self._trainer.precision_plugin}

    def _continues_in(self, callback: Any, folder: str | None) -> bool:
        """Return True if a ModelCheckpoint must switch back to its saved folder.

        In any other folder, it would forget its best models.
        """
        if folder is None or environment.training().launch.incarnation:  # A replacement must agree with the others.
            return folder is not None
        # Each start gives the logger a new version, as in lightning_logs/version_1/checkpoints.
        has_same_logs = PurePath(folder).parent.parent == PurePath(callback.dirpath).parent.parent
        return callback in self._default_folders and has_same_logs

    def _owners(self, *hooks: str) -> list[Any]:
        """Return the callbacks and the module that implement all these hooks, in Lightning's order of calls."""
        owners = (*self._trainer.callbacks, self._trainer.lightning_module)
        return [owner for owner in owners if all(overrides(owner, hook) for hook in hooks)]

    def _bare_checkpoint(self) -> dict[str, Any]:
        """Return the entries that hooks expect in a checkpoint. Paceline saves their contents elsewhere."""
        trainer = self._trainer
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": pl.__version__,
            "hyper_parameters": dict(trainer.lightning_module.hparams),
            "state_dict": trainer.lightning_module.state_dict(),
            "callbacks": {},
            "optimizer_states": [],
            "lr_schedulers": [],
        }

    def _call_save_hooks(self) -> dict[str, Any]:
        """Return the checkpoint that the hooks make. The model's own tensors in it are stored as their names."""
        owners = self._owners("on_save_checkpoint", "on_load_checkpoint")
        entries: dict[str, Any] = {}
        references: dict[str, dict[Any, str]] = {}
        if not owners:
            return {"entries": entries, "references": references}
        checkpoint = self._bare_checkpoint()
        own = dict(checkpoint["state_dict"])
        names = {id(value): name for name, value in own.items() if isinstance(value, torch.Tensor)}
        with environment.alone():  # Workers take snapshots at different steps.
            for owner in owners:
                with self._or_warn(f"what {type(owner).__qualname__}.on_save_checkpoint adds"):
                    lightning_loop.call_hook(self._trainer, owner, "on_save_checkpoint", checkpoint)
        checkpoint.pop("hyper_parameters", None)
        for key, value in checkpoint.items():
            shared = {k: names[id(v)] for k, v in value.items() if id(v) in names} if isinstance(value, dict) else {}
            with self._or_warn(f"checkpoint[{key!r}] of on_save_checkpoint"):
                entry = {k: v for k, v in value.items() if k not in shared} if shared else value
                state_values.check(entry)
                entries[key] = entry
                references[key] = shared
        return {"entries": entries, "references": references}

    def _call_load_hooks(self, saved: Mapping[str, Any] | None) -> None:
        owners = self._owners("on_save_checkpoint", "on_load_checkpoint")
        if not owners:
            return
        if not saved or not saved["entries"]:
            self.warn("what on_save_checkpoint adds", "the checkpoint was saved without it")
            return
        checkpoint = self._bare_checkpoint()
        own = checkpoint["state_dict"]
        for key, entry in copy.deepcopy(saved["entries"]).items():
            shared = {k: own[name] for k, name in saved["references"][key].items() if name in own}
            checkpoint[key] = shared | entry if shared else entry
        for owner in sorted(owners, key=lambda owner: owner is not self._trainer.lightning_module):
            with self._or_warn(f"what {type(owner).__qualname__}.on_save_checkpoint adds"):
                lightning_loop.call_hook(self._trainer, owner, "on_load_checkpoint", checkpoint)

    @contextmanager
    def _or_warn(self, what: str) -> Iterator[None]:
        """Turn an error in the script's or Lightning's code into a warning, because the training can continue."""
        try:
            yield
        except PacelineError:
            raise
        except Exception as error:
            self.warn(what, f"{type(error).__name__}: {error}")


def _tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return dict(module.named_parameters()) | dict(module.named_buffers())


def _checked(state: Any) -> Any:
    """Return a state without the functions that some schedulers include, or raise TypeError if it cannot be saved."""
    state = _without_functions(state)
    state_values.check(state)
    return state


def _without_functions(state: Any) -> Any:
    if type(state) is not dict:
        return state
    return {key: _without_functions(value) for key, value in state.items() if not isroutine(value)}
