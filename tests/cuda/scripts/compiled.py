"""Train a compiled transformer under DDP, and write its numbers of graphs and its peak memory to figures.json."""

import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
from common import WORDS, save
from torch import nn
from torch._dynamo.utils import counters


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(2))

    def forward(self, x):
        for layer in self.layers:
            x = layer(x)
        return x


dist.init_process_group("nccl")
torch.manual_seed(0)
module = Network().cuda()
model = nn.parallel.DistributedDataParallel(module)
if "CUDA_MOCK_DEVICES" in os.environ:  # The mock runs no generated code.
    model = torch.compile(model, backend="aot_eager")
else:
    model = torch.compile(model, mode="reduce-overhead" if "cuda_graphs" in WORDS else None)
optimizer = torch.optim.AdamW(module.parameters(), 1e-3)
for batch in torch.utils.data.DataLoader(torch.randn(480, 32, 256), 8, pin_memory=True):
    optimizer.zero_grad()
    model(batch.cuda(non_blocking=True)).square().mean().backward()
    optimizer.step()
figures = {
    "graphs": counters["stats"]["unique_graphs"],
    "graph breaks": sum(counters["graph_break"].values()),
    "skipped CUDA graphs": counters["inductor"]["cudagraph_skips"],
    "peak bytes": torch.cuda.max_memory_allocated(),
}
Path("figures.json").write_text(json.dumps(figures))
save(module, 0)
dist.destroy_process_group()
