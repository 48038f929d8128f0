"""A loop with accumulation, clipping, a schedule and an evaluation after each epoch, which stops after 16 steps."""

import common
import torch
from accelerate import DataLoaderConfiguration
from torch.utils.data import DataLoader

import paceline
from paceline.integrations.accelerate import Accelerator

loading = DataLoaderConfiguration(use_seedable_sampler=True)  # The same order as in one process.
accelerator = Accelerator(gradient_accumulation_steps=common.ACCUMULATE, dataloader_config=loading)
model = common.network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
# Accelerate steps a schedule once for each process.
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=20 * accelerator.num_processes)
train = DataLoader(common.points(48, seed=1), common.BATCH, shuffle=True)
test = DataLoader(common.points(7, seed=2), 2)
optimizer, model, train, test, schedule = accelerator.prepare(optimizer, model, train, test, schedule)

steps = paceline.completed_steps()
first_epoch = 0
if common.OWN_CHECKPOINT:
    accelerator.load_state(common.OWN_CHECKPOINT)
    first_epoch = 1
    steps = 6
    train.set_epoch(first_epoch)
for epoch in paceline.epochs(train, 4)[first_epoch:]:
    for x, y in train:
        common.die_once_after(steps)
        with accelerator.accumulate(model):
            accelerator.backward(torch.nn.functional.cross_entropy(model(x), y) * common.noise())
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 0.3)
                steps += 1
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        if steps == 16:
            break
    with torch.no_grad():
        logits = torch.cat([accelerator.gather_for_metrics(model(x)) for x, _ in test])
    if steps == 16:
        break
    accelerator.save_state(f"out/epoch-{epoch}")
accelerator.end_training()
common.finish(model, steps=steps, evaluated=len(logits), metrics=[logits.mean().item()])
