"""A script for 0.6.0 that uses every function and exception of its manual. Do not adapt it to new code."""

import inspect
import os
import re

import torch
from torch.utils.data import DataLoader

import paceline
from paceline.client import Client, Command, Downloaded, Script, StoredTraining, Submission
from paceline.optim import RowWiseAdagrad

assert paceline.__version__
assert (paceline.local_rank(), paceline.world_size()) == (paceline.rank(), 2)
assert (paceline.data_parallel_rank(), paceline.data_parallel_size()) == (paceline.rank(), 2)
assert paceline.all_gather(value=paceline.rank()) == [0, 1]
assert paceline.mean(value={"rank": paceline.rank()}) == {"rank": 0.5}

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
batches = paceline.shard(loader=DataLoader(torch.ones(8, 2), batch_size=2))
model, optimizer = paceline.distribute(model=model, optimizer=optimizer, total_steps=4)
paceline.state(schedule=torch.optim.lr_scheduler.StepLR(optimizer, 1))
assert (paceline.completed_steps(), paceline.last_step(), len(batches)) == (0, None, 2)

for _ in paceline.epochs(batches=batches, count=2):
    for batch in batches:
        optimizer.zero_grad()
        with paceline.no_sync():
            model(batch).sum().backward()
        loss = model(batch).sum()
        loss.backward()
        optimizer.step()
        paceline.report(loss=loss, answer=42)

step = paceline.last_step()
assert (step.version, step.staleness, step.accepted, bool(step.reason)) == (4, 0, True, False), step
assert (paceline.finished(), paceline.replaying()) == (False, False)
assert re.fullmatch("[0-9a-f]{32}", paceline.run_id())
assert paceline.all_gather(paceline.run_id()) == [os.environ["PACELINE_RUN_ID"]] * 2

assert list(paceline.shard([0, 1], presharded=True)) == [0, 1]
assert [index for index, _ in paceline.numbered(batches=paceline.shard(DataLoader(torch.arange(6))))] == [0, 1, 2]
balanced = paceline.shard(DataLoader(torch.ones(4, 2)), lengths=[1, 2, 3, 4])
assert [step for step, _ in paceline.steps(batches=balanced, total=2)] == [0, 1]
paceline.init_table(table=torch.nn.Embedding(4, 2, sparse=True, device="meta"), std=0.5)
paceline.prefetch(ids={})
RowWiseAdagrad(params=torch.nn.Embedding(4, 2, sparse=True).parameters(), lr=0.5, eps=0.0)

caught_by = {
    paceline.PacelineError: [
        *(paceline.BatchNeeded, paceline.CheckpointDamaged, paceline.GpuMissing, paceline.LaunchError),
        *(paceline.NotFinite, paceline.PeerLost, paceline.UsageError, paceline.WeightsDiffer),
        paceline.WorkerQuarantined,
    ],
    paceline.UsageError: [paceline.ModelMismatch, paceline.StoreRefused],
    paceline.PeerLost: [paceline.StoreUnreachable],
}
for base, kinds in caught_by.items():
    for error in (kind("text") for kind in kinds):
        assert (isinstance(error, base), str(error), error.from_peer) == (True, "text", False)

command = Command(words=["torchrun", "train.py"], workers=2, gpus=0, cpus=None, memory=None, env={"MODE": "fast"})
submission = Submission.of_command(command=command, code=None, exclude=()).with_options(
    storage="s3://team", run_as_user=1234, stall_timeout=600, store_logs=False, keep_progress=True, keep_failed_pods=60
)
spec = submission.manifest["spec"]
assert (spec["workers"]["launcher"], spec["record"]["logs"]) == ("Command", False)
assert {"stallTimeoutSeconds": 600, "keepProgress": True, "keepFailedPodsSeconds": 60}.items() <= spec[
    "runPolicy"
].items()
submission = Submission(Script("train.py").manifest(), resume_from=None).with_options(
    storage="pvc://team", exclude_results=["data/"], set_volume_group=True, take_over=True, resume_from="0a1b"
)
assert submission.manifest["spec"]["results"]["exclude"] == ["data/"]
assert (submission.set_volume_group, submission.take_over, submission.resume_from) == (True, True, "0a1b")
assert StoredTraining(id="0a1b", state="failed", time=0, files=1, size=2, is_resumed=True).is_resumed
assert Downloaded(folder=".", files=[], state="not final").state == "not final"
inspect.signature(Client.follow).bind(Client, "train", since=60, timestamps=True)
