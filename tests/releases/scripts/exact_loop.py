"""A loop that several scripts share. As in train.py, the weights are the same on every CPU."""

import torch
from torch.utils.data import DataLoader

import paceline


def train(model, optimizer, steps=15):
    paceline.distribute(model, optimizer)
    batches = paceline.shard(DataLoader(torch.arange(50.0).view(10, 5), shuffle=True))
    saved = {"steps": 0}
    paceline.state(saved=saved)
    own = 0
    for step, batch in paceline.steps(batches, steps):
        assert saved["steps"] == step
        saved["steps"] += 1
        own += 1
        optimizer.zero_grad()
        model(batch)["loss"].backward()
        optimizer.step()
    print(f"this process trained {own} steps")
