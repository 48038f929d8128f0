"""The recorded scripts. Usage: scripts.py NAME"""

import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

STEPS = 40
X = torch.ones(512, 512)


def network(layers=3):
    return torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(layers)))


def update(model, optimizer):
    optimizer.zero_grad()
    model(X).mean().backward()
    optimizer.step()


def predict(model):
    with torch.no_grad():
        return model(X)


def teacher():
    large, model = network(16), network()
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(STEPS):
        predict(large)
        update(model, optimizer)


def validation():
    model = network()
    optimizer = torch.optim.SGD(model.parameters())
    for step in range(STEPS):
        update(model, optimizer)
        for _ in DataLoader(range(40)) if step % 10 == 5 else ():
            predict(model)


def gan():
    def load(batch):
        time.sleep(0.05 * (dist.get_rank() == 2))
        return batch

    dist.init_process_group("gloo")
    models = [DistributedDataParallel(torch.nn.Linear(512, 1)) for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters()) for model in models]
    for model in models:
        model.module.register_forward_hook(lambda *_: time.sleep(0.05))
    for _ in DataLoader(range(STEPS), collate_fn=load):
        update(models[1], optimizers[1])
        update(models[0], optimizers[0])
    dist.destroy_process_group()


def metrics():
    dist.init_process_group("gloo")
    model = DistributedDataParallel(torch.nn.Linear(512, 1))
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(STEPS):
        update(model, optimizer)
        for _ in range(100):
            dist.all_reduce(X[0, :1] * 0)
    dist.destroy_process_group()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
