"""The training behind the stored runs. It must keep running under every release.

The weights are the same on every CPU: each product has a power of two as a factor, so fused multiply-add changes
nothing, and no sum that reaches a weight has more than two terms, so SIMD kernels cannot reorder one.
"""

import torch
from torch.utils.data import DataLoader

import paceline


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.left = torch.nn.Parameter(torch.zeros(3))
        self.right = torch.nn.Parameter(torch.ones(2))

    def forward(self, target):
        return (torch.cat([self.left, self.right]) - target).square().sum()


torch.manual_seed(7)
model = Model()
optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
batches = paceline.shard(DataLoader(torch.arange(50.0).view(10, 5), shuffle=True))
model, optimizer = paceline.distribute(model, optimizer, total_steps=15)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=6, gamma=0.5)
if hasattr(paceline, "state"):
    paceline.state(schedule=schedule)

steps = 0
for _ in range(3):
    for (sample,) in batches:
        optimizer.zero_grad()
        loss = model(sample + torch.randint(8, (5,)))
        loss.backward()
        optimizer.step()
        schedule.step()
        paceline.report(loss=loss)
        steps += 1
print(f"this process trained {steps} steps")
