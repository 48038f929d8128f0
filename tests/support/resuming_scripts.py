"""Unmodified scripts that save every ten steps, fail after step 13 and after step 27, and end at step 40.

Each appends its own step to the file `steps`. Variants are made with `edited`.
"""

from tests.support.script_edits import edited

FAILS_AFTER = (13, 27)
LAST_STEP = 40
COMMON = f"""
import os, torch, torch.distributed as dist
from torch import nn

DEVICE = os.environ.get("DEVICE", "cpu")
RANK = int(os.environ.get("RANK", 0))
START = sum(os.path.exists(f"failed-{{RANK}}-{{number}}") for number in range(2))

def join():
    # torchrun keeps its store across restarts, with the addresses of the ranks before.
    dist.init_process_group("gloo", *[f"file://{{os.getcwd()}}/store-{{START}}"] * ("OWN_STORE" in os.environ),
                            rank=RANK, world_size=int(os.environ["WORLD_SIZE"]))

def network():
    return nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1)).to(DEVICE)

def stepped(step):
    if RANK == 0:
        with open("steps", "a") as file:
            file.write(f"{{START}} {{step}}\\n")
    if START < 2 and step >= {FAILS_AFTER}[START]:
        open(f"failed-{{RANK}}-{{START}}", "w").close()
        dist.barrier()
        raise RuntimeError("a planned failure")
"""
LOOP = (
    COMMON
    + f"""
join()
torch.manual_seed(0)
model = network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
parts = dict(model=model, optimizer=optimizer)
step = 0
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    for name, part in parts.items():
        part.load_state_dict(saved[name])
    step = saved["step"]
while step < {LAST_STEP}:
    model.zero_grad()
    loss = (model(torch.randn(8, 4, device=DEVICE)) - 3).square().mean()
    loss.backward()
    optimizer.step()
    step += 1
    if step % 10 == 0 and RANK == 0:
        torch.save(dict({{name: part.state_dict() for name, part in parts.items()}}, step=step), "last.pt")
    stepped(step)
"""
)
SAVE = 'torch.save(dict({name: part.state_dict() for name, part in parts.items()}, step=step), "last.pt")'
ADAM = "torch.optim.AdamW(model.parameters(), lr=0.01)"
UPDATE = "    loss.backward()\n    optimizer.step()\n"
PARTS = "parts = dict(model=model, optimizer=optimizer)"


def without_resume(script):
    return edited(script, {'if os.path.exists("last.pt"):': "if False:"})


def with_unseen_saves(script):
    """Return a script that saves and loads with pickle, which the probe does not see."""
    save = SAVE.replace("torch.save", "pickle.dump").replace('"last.pt"', 'open("last.pt", "wb")')
    load = 'pickle.load(open("last.pt", "rb"))'
    return edited(script, {"import os,": "import os, pickle,", SAVE: save, 'torch.load("last.pt")': load})


def with_scheduler(script, create, every=1):
    parts = f"scheduler = {create}\nparts = dict(model=model, optimizer=optimizer, scheduler=scheduler)"
    return edited(script, {PARTS: parts, "step += 1\n": f"step += 1\n    step % {every} or scheduler.step()\n"})


def unseeded(script):
    return edited(script, {"torch.manual_seed(0)": "torch.seed()"})


SGD = edited(LOOP, {ADAM: "torch.optim.SGD(model.parameters(), lr=0.01)"})
WARM_UP = """torch.optim.lr_scheduler.SequentialLR(optimizer, [
    torch.optim.lr_scheduler.LinearLR(optimizer), torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)], [5])"""
BY_EPOCH = with_scheduler(SGD, "torch.optim.lr_scheduler.StepLR(optimizer, 1)", every=5)
# The first two steps are skipped, and then every seventh, which includes the first after the second restart.
SCALER = edited(
    LOOP,
    {
        PARTS: f"{PARTS}\nscaler = torch.amp.GradScaler('cpu')",
        UPDATE: "    scaler.scale(loss * float('inf' if step < 2 or step % 7 == 6 else 1)).backward()\n"
        "    scaler.step(optimizer)\n    scaler.update()\n",
    },
)
TWO_OPTIMIZERS = edited(
    LOOP,
    {
        ADAM: "torch.optim.AdamW(model[0].parameters(), lr=0.01)",
        PARTS: "second = torch.optim.RMSprop(model[2].parameters())\n"
        "parts = dict(model=model, optimizer=optimizer, second=second)",
        UPDATE: f"{UPDATE}    second.step()\n",
    },
)
# An epoch has 25 steps, so each save is within one. The resume skips the batches, but restores no random state.
LOADER = edited(
    LOOP,
    {
        "model = network()": "model = nn.Sequential(network(), nn.Dropout(0.2))\n"
        "loader = torch.utils.data.DataLoader(torch.randn(200, 4), 8)\n"
        "batches = (batch for epoch in range(9) for batch in loader)\n"
        "wrapped = nn.parallel.DistributedDataParallel(model)",
        "while step <": "for _ in range(step):\n    next(batches)\nwhile step <",
        "model(torch.randn(8, 4, device=DEVICE))": "wrapped(next(batches))",
    },
)
AUGMENTED = edited(LOADER, {"wrapped(next(batches))": "wrapped(next(batches) + torch.randn(8, 4))"})
DATA_AGAIN = edited(LOADER, {"for _ in range(step):": "for _ in ():"})
SHUFFLED_EPOCHS = edited(DATA_AGAIN, {"torch.randn(200, 4), 8)": "torch.randn(80, 4), 8, shuffle=True)"})
LOAD = "part.load_state_dict(saved[name])"
HALF_PRECISION = edited(LOADER, {'step = saved["step"]': 'step = saved["step"]\n    model.bfloat16().float()'})
FIRST_WEIGHTS = edited(LOADER, {LOAD: f"part is model or {LOAD}"})
ONE_LAYER_LOST = edited(
    LOADER, {'step = saved["step"]': 'step = saved["step"]\n    model[0][2].bias.data.sub_(5 * (START == 2))'}
)
SCHEDULE_AGAIN = edited(
    with_scheduler(LOOP, "torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)"),
    {"while step <": "optimizer.param_groups[0]['lr'] = 0.01\nwhile step <"},
)
WEIGHTS_ONLY = edited(LOOP, {PARTS: "parts = dict(model=model)"})
FINE_TUNING = edited(
    LOOP,
    {"step = 0\n": 'step = 0\nmodel.load_state_dict(torch.load("other-run.pt")["model"])\n'},
)
FSDP2 = (
    COMMON
    + f"""
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

join()
torch.manual_seed(0)
model = fully_shard(network(), mesh=init_device_mesh(DEVICE, (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
torch.manual_seed(RANK)

def state(step):
    weights, moments = get_state_dict(model, optimizer)
    return dict(weights=weights, moments=moments, step=step)

saved = state(0)
if os.path.exists("last/.metadata"):
    dcp.load(saved, checkpoint_id="last")
    set_state_dict(model, optimizer, model_state_dict=saved["weights"], optim_state_dict=saved["moments"])
for step in range(saved["step"] + 1, {LAST_STEP} + 1):
    (model(torch.randn(8, 4, device=DEVICE)) - 3).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 0:
        dcp.save(state(step), checkpoint_id="last")
    stepped(step)
dist.destroy_process_group()
"""
)
# get_state_dict() makes a step of its own, here after DDP has started the measuring and before the state is loaded.
DDP_WITH_DCP = edited(
    FSDP2,
    {
        "fully_shard(network(), mesh=init_device_mesh(DEVICE, (dist.get_world_size(),)))": (
            "nn.parallel.DistributedDataParallel(network())"
        )
    },
)
TRAINER = (
    COMMON
    + f"""
from transformers import Trainer, TrainerCallback, TrainingArguments

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x):
        return dict(loss=(self.layers(x) - 3).square().mean())

class Steps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        stepped(state.global_step)

join()
arguments = TrainingArguments("out", max_steps={LAST_STEP}, save_steps=10, gradient_accumulation_steps=2, use_cpu=True,
                              learning_rate=0.01, report_to="none", disable_tqdm=True)
trainer = Trainer(Model(), arguments, train_dataset=[dict(x=x) for x in torch.randn(200, 4)], callbacks=[Steps()])
trainer.train(resume_from_checkpoint=os.path.isdir("out/checkpoint-10"))
dist.barrier()
dist.destroy_process_group()
"""
)
LIGHTNING = (
    COMMON
    + """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def training_step(self, x):
        return (self.layers(x) - 3).square().mean()

    def on_train_batch_end(self, *_):
        stepped(self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

join()
saves = lightning.pytorch.callbacks.ModelCheckpoint("out", save_last=True)
trainer = lightning.Trainer(max_epochs=4, accelerator="cpu", callbacks=[saves], logger=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(10, 4)), ckpt_path="last")
"""
)
