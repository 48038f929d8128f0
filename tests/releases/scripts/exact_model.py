"""The model and data of the framework scripts. As in train.py, the weights are the same on every CPU."""

import torch

SAMPLES = torch.arange(25.0).view(5, 5)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(5))

    def forward(self, target):
        return {"loss": (self.weight - target[0] - torch.randint(8, (5,))).square().sum()}


def optimizer_and_schedule(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, step_size=6, gamma=0.5)
