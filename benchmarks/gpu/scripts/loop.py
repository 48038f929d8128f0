"""A plain training loop in bfloat16 autocast with AdamW, which makes steps when the benchmark asks for them."""

import argparse
import json
import os
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import models
import torch
import torch.distributed as dist

from benchmarks.turns import take_turns

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path)
parser.add_argument("model")
parser.add_argument("rows", type=int)
parser.add_argument("length", type=int)
parser.add_argument("wrapper", choices=["DDP", "FSDP2", "distribute"])
parser.add_argument("--gloo", action="store_true")
parser.add_argument("--lora", action="store_true")
parser.add_argument("--compile", action="store_true")
parser.add_argument("--events", action="store_true", help="time the phases, and write them to phases-RANK.json")
parser.add_argument("--delay", type=float, default=0.0, help="seconds that rank 1 sleeps in each step")
parser.add_argument("--save-after", type=int, help="the step after which to call torch.save")
options = parser.parse_args()
IS_CUDA = models.DEVICE == "cuda"

model = module = models.create(options.model)
if options.lora:
    import peft

    model = module = peft.get_peft_model(model.bfloat16(), peft.LoraConfig(target_modules=["q_proj", "v_proj"]))
if options.wrapper != "distribute":
    dist.init_process_group("nccl" if IS_CUDA and not options.gloo else "gloo")
if options.wrapper == "DDP":
    model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
if options.wrapper == "FSDP2":
    from torch.distributed.fsdp import fully_shard

    for part in (*model.model.layers, model):
        fully_shard(part)
optimizer = torch.optim.AdamW([each for each in module.parameters() if each.requires_grad], 1e-4, fused=True)
if options.wrapper == "distribute":
    import paceline

    paceline.distribute(model, optimizer)
if options.compile:
    model = torch.compile(model, backend="aot_eager" if models.IS_TINY else "inductor")
rank = paceline.rank() if options.wrapper == "distribute" else dist.get_rank()
torch.manual_seed(rank)
batches = [models.batch(options.model, options.rows, options.length) for _ in range(4)]
batches = [{name: each.pin_memory() if IS_CUDA else each for name, each in batch.items()} for batch in batches]
marks: list[list[Any]] = []  # For each step, the start of forward, backward and the update, and the update's end.
if sample := sys.modules.get("paceline.diagnosis.probe.step_sample"):
    sample.SLOW_BUDGET = 0  # The pauses between turns are no slow steps.


def mark() -> None:
    """Note the time on the GPU's timeline, or else on the host's."""
    if options.events:
        event = torch.cuda.Event(enable_timing=True) if IS_CUDA else None
        marks[-1].append(torch.cuda.current_stream().record_event(event) if IS_CUDA else time.perf_counter())


def make_steps(count: int) -> None:
    """Make steps, and wait until the GPU has finished them."""
    for _ in range(count):
        marks.append([])
        batch = {name: each.to(models.DEVICE, non_blocking=True) for name, each in batches[len(marks) % 4].items()}
        mark()
        with torch.autocast(models.DEVICE, torch.bfloat16, enabled=not models.IS_TINY):
            loss = model(**batch).loss
        if rank == 1:  # Before the forward pass, the other rank would wait for the broadcast of DDP's buffers.
            time.sleep(options.delay)
        mark()
        loss.backward()
        mark()
        optimizer.step()
        mark()
        optimizer.zero_grad()
        if len(marks) == options.save_after:
            torch.save([module.state_dict(), optimizer.state_dict()], options.folder / "checkpoint.pt")
    models.synchronize()


take_turns(os.fspath(options.folder), make_steps)
if options.events:
    spans = [pairwise(step) for step in marks]
    seconds = [[start.elapsed_time(end) / 1e3 if IS_CUDA else end - start for start, end in step] for step in spans]
    (options.folder / f"phases-{rank}.json").write_text(json.dumps(seconds))
if options.wrapper != "distribute":
    dist.destroy_process_group()
