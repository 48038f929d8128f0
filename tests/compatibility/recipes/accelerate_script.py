"""The recipes with Accelerate."""

import copy
import math

import accelerate
import task
import torch
from torch.utils.data import DataLoader

import paceline
from paceline.integrations.accelerate import Accelerator

accelerator = Accelerator(
    cpu=True,
    gradient_accumulation_steps=task.ACCUMULATE,
    fsdp_plugin=accelerate.FullyShardedDataParallelPlugin(fsdp_version=2) if task.KIND == "fsdp2" else None,
    parallelism_config=accelerate.ParallelismConfig(tp_size=2) if task.KIND == "tensor" else None,
)
model = task.pretrained()
optimizer, scheduler = task.optimizer_and_scheduler(model, accelerator.num_processes)
loaders = [DataLoader(each, task.GLOBAL_BATCH // accelerator.num_processes) for each in task.datasets()]
model, optimizer, scheduler, batches, test_batches = accelerator.prepare(model, optimizer, scheduler, *loaders)
average = copy.deepcopy(model.state_dict())
best = {"loss": math.inf, "epoch": 0, "weights": None}
paceline.state(average=average, best=best)
for epoch in paceline.epochs(batches, 100):
    for x, y in batches:
        task.die_once(scheduler.scheduler.last_epoch // accelerator.num_processes)
        with accelerator.accumulate(model):
            accelerator.backward(model(x, y)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            for name, value in model.state_dict().items():
                average[name].lerp_(value, 0.01)
    with torch.no_grad():
        loss = torch.cat([accelerator.gather(model(x, y)["loss"][None]) for x, y in test_batches]).mean().item()
    if loss < best["loss"]:
        best.update(loss=loss, epoch=epoch, weights=copy.deepcopy(model.state_dict()))
    if epoch - best["epoch"] == task.PATIENCE:
        break
model.load_state_dict(best["weights"])
accelerator.save_model(model, ".")
task.finish(average, epochs=epoch + 1, best=best["loss"], last=loss)
