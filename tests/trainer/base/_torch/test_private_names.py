"""A missing private name breaks no import, and the feature that needs it says so when it starts."""

import ast
import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import paceline
from paceline.base._torch import compat, sharding
from paceline.integrations._torch import trainer_loop
from paceline.training._torch import remote_tensors
from paceline.training.backends.all_reduce import reducer
from paceline.training.backends.parameter_server.client.table_checks import find_tables
from paceline_core.errors import UsageError
from tests.support.private_names import dotted_names

SOURCES = sorted(Path(paceline.__file__).parent.rglob("*.py"))
PRIVATE = re.compile(r"(torch|transformers|accelerate|lightning|pytorch_lightning|torchmetrics)(\.\w+)*\._(?!_)")


def private_names_at_import(source):
    """Return the libraries' private names that a module imports or evaluates outside the bodies of functions."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.Lambda):
            node.body = []
    return set(filter(PRIVATE.match, dotted_names(tree)))


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("from torch._a import b", {"torch._a.b"}),
        ("from torch.a import _b as b", {"torch.a._b"}),
        ("import torch._a", {"torch._a"}),
        ("import torch.distributed as dist\nclass A: b = dist._b", {"torch.distributed._b"}),
        ("@torch._a\ndef f(b: torch._B = torch._b): torch._c", {"torch._a", "torch._B", "torch._b"}),
        ("torch.__version__", set()),
    ],
)
def test_private_name_at_import_is_found(source, found):
    assert private_names_at_import(source) == found


def test_no_module_needs_a_private_name_at_import():
    found = {path: private_names_at_import(path.read_text()) for path in SOURCES}
    assert {path: names for path, names in found.items() if names} == {}


def test_modules_are_imported_if_every_lookup_fails(monkeypatch):
    users = [path for path in SOURCES if re.search(r"compat\.(find|optional|required)\(", path.read_text())]
    assert Path(remote_tensors.__file__) in users
    for path in users:  # This imports their dependencies, which must keep the real names for later tests.
        runpy.run_path(str(path))
    monkeypatch.setattr(compat, "find", lambda name: None)
    for path in users:
        runpy.run_path(str(path))


def remove(monkeypatch, name):
    find = compat.find
    assert find(name) is not None
    monkeypatch.setattr(compat, "find", lambda each: None if each == name else find(each))


@pytest.mark.parametrize("name", remote_tensors.APIS)
def test_only_a_model_with_tables_is_refused(monkeypatch, name):
    def tables(model):
        return find_tables(model, torch.optim.SGD(model.parameters()), SimpleNamespace(replicated=False))

    remove(monkeypatch, name)
    assert tables(torch.nn.Embedding(2, 2)) == {}
    with pytest.raises(UsageError, match=f"has no {name.replace(':', '.')}, which a table on the servers"):
        tables(torch.nn.Embedding(2, 2, sparse=True))


@pytest.mark.parametrize("name", reducer.AUTOGRAD_APIS)
def test_all_reduce_is_refused_before_the_first_step(monkeypatch, name):
    remove(monkeypatch, name)
    with pytest.raises(UsageError, match=f"has no {name.replace(':', '.')}, which all-reduce needs"):
        reducer.Reducer([], [], set(), None, None, None, overlap=True)


def test_changed_fsdp_state_is_refused(monkeypatch):
    monkeypatch.setattr(sharding, "fsdp_modules", lambda model: [model])
    monkeypatch.setattr(compat, "find", lambda _: lambda _: SimpleNamespace())
    with pytest.raises(UsageError, match=r"_fsdp_param_group.*, which a sharded model needs"):
        list(sharding.fsdp_meshes(torch.nn.Module()))


def a_trainer(**methods):
    wrapped = dict.fromkeys([*trainer_loop.POSITIONAL, "_run_epoch"], lambda *_, **__: None)
    return type("Trainer", (), wrapped | methods)


@pytest.mark.parametrize(
    ("version", "cure"),
    [("4.57.3", "install transformers 5.3 or newer"), ("6.0.0.dev0", "upgrade Paceline, or install transformers 5.27")],
)
def test_cure_depends_on_the_installed_version(version, cure):
    with pytest.raises(
        UsageError, match=f"{version} has no Trainer._init_training_state, .* needs; {cure}. To keep .* unmodified"
    ):
        trainer_loop.check_methods(object, version)


@pytest.mark.parametrize(
    ("name", "method"),
    [
        ("_finalize_training", lambda self, trial, start_time: None),
        ("_finalize_training", lambda self, trial, start_time, num_train_samples: None),
        ("_finalize_training", lambda self, trial, num_train_samples, start_time, new: None),
        ("_run_epoch", lambda self, epoch: None),
    ],
)
def test_changed_loop_method_is_refused(name, method):
    with pytest.raises(UsageError, match=f"Trainer.{name}"):
        trainer_loop.check_methods(a_trainer(**{name: method}), "6.0")


def test_renamed_and_optional_arguments_are_accepted():
    trainer_loop.check_methods(a_trainer(_finalize_training=lambda self, trial, samples, began, new=0: None), "6.0")


def test_missing_total_of_trainer_is_named():
    trainer = SimpleNamespace(**dict.fromkeys(trainer_loop.TOTALS))
    base = a_trainer(_maybe_log_save_evaluate=None)
    assert "Trainer._maybe_log_save_evaluate" in trainer_loop.resume_problem(trainer, object, "6.0")
    assert trainer_loop.resume_problem(trainer, base, "6.0") is None
    del trainer._tr_loss
    assert "has no Trainer._tr_loss, which resuming needs" in trainer_loop.resume_problem(trainer, base, "6.0")


RENAMES_IN_LIGHTNING = """
import lightning, torch
from lightning.pytorch.callbacks import ModelPruning
from paceline.integrations._torch import lightning_loop
from paceline.integrations.lightning import PacelineStrategy

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())
    def on_train_start(self):
        print("problem:", lightning_loop.resume_problem(trainer, [ModelPruning("l1_unstructured")], "2.6"))
        self.renamed = vars(trainer.fit_loop).pop("_last_train_dl_reload_epoch")
    def training_step(self, batch):
        return self.layer(batch).sum()

def advance_start(original=lightning.pytorch.loops._FitLoop.on_advance_start):
    trainer.fit_loop._last_train_dl_reload_epoch = trainer.lightning_module.renamed
    original(trainer.fit_loop)

trainer = lightning.Trainer(strategy=PacelineStrategy(), max_epochs=1, barebones=True, reload_dataloaders_every_n_epochs=1)
trainer.fit_loop.on_advance_start = advance_start
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(1, 2)))
"""


@pytest.mark.slow
def test_lightning_that_cannot_resume_warns_at_the_start_and_trains(run):
    outcome = run(RENAMES_IN_LIGHTNING, strategy="AllReduce", workers=1)
    assert outcome.code == 0, outcome.output
    assert "problem: None" in outcome.output
    warned = re.findall(r"paceline warning: lightning \S+ has no (\S+), which (.*) needs", outcome.output)
    assert warned == [("Trainer.fit_loop._last_train_dl_reload_epoch", "resuming")]
