"""The training behind the stored checkpoint of format 3. It must keep running under every later release."""

import torch
from exact_loop import train

import paceline


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(7, 5, sparse=True, device="meta")
        self.bias = torch.nn.Parameter(torch.ones(5))

    def forward(self, target):
        return {"loss": (self.table(target[:, 0].long() % 7) + self.bias - target).square().sum()}


torch.manual_seed(7)
model = Model()
paceline.init_table(model.table, std=0)
train(model, torch.optim.SGD(model.parameters(), lr=0.125))
