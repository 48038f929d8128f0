"""Change a large buffer now and then, differently on each rank, and check that each step ends with rank 0's."""

import torch
from common import save

import paceline

model = torch.nn.Linear(4, 1)
model.register_buffer("queue", torch.zeros(100_000))
model.cuda()
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(8):
    if step % 3 == 2:
        model.queue += 1 + paceline.rank()
    model(torch.ones(4, device="cuda")).sum().backward()
    optimizer.step()
    assert model.queue[-1].item() == (step + 1) // 3, f"step {step}"
save(model, paceline.rank())
