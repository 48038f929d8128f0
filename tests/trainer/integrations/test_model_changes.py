"""Freezing, pruning and added parameter groups can be repeated on a fresh model."""

import torch
from torch import nn
from torch.nn.utils import prune

from paceline.integrations.model_changes import ModelChanges
from paceline.training.model import state_values
from paceline.training.model.description import describe


def build():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model[2].parameters(), lr=0.1)
    return model, optimizer, ModelChanges(model, [optimizer])


def test_model_changes_are_restored_idempotently():
    model, optimizer, changes = build()
    assert not changes.has_grown()
    prune.l1_unstructured(model[0], "weight", 0.5)
    optimizer.add_param_group({"params": model[0].parameters()})
    model[1].requires_grad_(False).eval()
    assert changes.has_grown()
    assert changes.is_complete()
    fresh, fresh_optimizer, restored = build()
    for _ in range(2):
        restored.load_state_dict(state_values.decode(state_values.encode(changes.state_dict())))
    assert describe(fresh, fresh_optimizer) == describe(model, optimizer)
    assert torch.equal(fresh[0].weight_mask, model[0].weight_mask)
    assert not fresh[1].training
    assert not fresh[1].weight.requires_grad


def test_new_buffer_cannot_be_restored():
    model, _, changes = build()
    model.register_buffer("attention_mask", torch.ones(2))
    assert not changes.is_complete()


def test_parameter_outside_the_model_cannot_be_restored():
    _, optimizer, changes = build()
    optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
    assert not changes.is_complete()
