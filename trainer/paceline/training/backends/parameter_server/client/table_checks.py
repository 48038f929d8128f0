"""Decide which embeddings of a model become tables on the servers, and refuse those that cannot."""

from collections.abc import Mapping

import torch

from paceline.base._torch.tensors import uncompiled
from paceline.base.parameters import trained_parameters
from paceline.training._torch.remote_tensors import check_torch, has_hooks, is_remote
from paceline.training.backends.parameter_server.client.table import NO_AUTOGRAD, check_options
from paceline.training.backends.parameter_server.client.table_group import LOADED_STATE
from paceline.training.model import embeddings, optimizers, row_updates
from paceline.training.model.embeddings import Embedding
from paceline_core.errors import UsageError
from paceline_core.spec import SERVERS_FIELD, TrainingSpec

UNTRAINED = (
    "{name} has sparse=True and requires a gradient, but no distributed optimizer has it; pass its optimizer to "
    "paceline.distribute() before the first step, or freeze it with requires_grad_(False)"
)


def find_tables(model: torch.nn.Module, optimizer: torch.optim.Optimizer, spec: TrainingSpec) -> dict[str, Embedding]:
    """Return the tables that this optimizer trains, or a later one must, by name. Raises UsageError.

    A sparse embedding that is frozen and in no optimizer stays on the workers, like any frozen parameter.
    """
    embeddings.draw_seeds(model)
    trained = set(trained_parameters(optimizer))
    tables = {}
    for name, module in embeddings.sparse_embeddings(model).items():
        if module.weight.requires_grad or module.weight in trained or is_remote(module.weight):
            check_torch()
            check_options(name, vars(module))
            if has_hooks(module.weight):
                raise UsageError(NO_AUTOGRAD.format(name=name))
            tables[name] = module
        elif module.weight.is_meta:
            raise UsageError(f"{name} is frozen and on the meta device, so it has no values; create it on the CPU")
    if tables and spec.replicated:
        raise UsageError(
            f"{next(iter(tables))} would be a table on the servers, which replication does not cover; remove "
            f"spec.{SERVERS_FIELD}.replication, so that a lost server resumes from the newest checkpoint"
        )
    if tables and spec.reduces_in_pod:
        raise UsageError(
            f"{next(iter(tables))} would be a table on the servers, whose rows each worker pulls and pushes itself; "
            f"remove spec.{SERVERS_FIELD}.reduceInPod, or create the embedding without sparse=True"
        )
    _refuse_ties(model, tables)
    _check_optimizer(optimizer, {module.weight: name for name, module in reversed(tables.items())})
    return tables


def check_all_trained(tables: Mapping[str, Embedding]) -> None:
    """Raise UsageError if one of the tables from `find_tables` has not moved to the servers."""
    for name, module in tables.items():
        if not is_remote(module.weight):
            raise UsageError(UNTRAINED.format(name=name))


def _refuse_ties(model: torch.nn.Module, tables: Mapping[str, Embedding]) -> None:
    names: dict[torch.Tensor, str] = {module.weight: name for name, module in tables.items()}
    for path, module in uncompiled(model).named_modules():
        for key, parameter in module.named_parameters(recurse=False):
            name = f"{path}.{key}".lstrip(".")
            if parameter in names and name not in tables:
                raise UsageError(
                    f"{names[parameter]} is tied to {name}, which needs all rows in every step; remove sparse=True, or "
                    "give that layer a weight of its own"
                )


def _check_optimizer(optimizer: torch.optim.Optimizer, names: Mapping[torch.Tensor, str]) -> None:
    kind = optimizers.name_of(optimizer)
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter in names:
                row_updates.check(names[parameter], kind, group)
                if optimizers.has_stepped(optimizer.state.get(parameter)):
                    raise UsageError(LOADED_STATE.format(name=names[parameter]))
                if not parameter.numel():
                    raise UsageError(f"{names[parameter]} has no rows or no columns; remove it, or remove sparse=True")
            elif kind in row_updates.ONLY_FOR_TABLES:
                raise UsageError(
                    f"{type(optimizer).__name__} trains only the weights of the model's embeddings with sparse=True; "
                    "give the other parameters an optimizer of their own"
                )
