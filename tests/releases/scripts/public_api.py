"""A script written against a51ea20 that uses every public function and exception. Do not adapt it to new code."""

from contextlib import suppress

import torch
from torch.utils.data import DataLoader

import paceline
from paceline_core import errors

assert paceline.__version__
assert paceline.world_size() == 2
assert paceline.all_gather(value=paceline.rank()) == [0, 1]
assert paceline.mean(value={"rank": paceline.rank()}) == {"rank": 0.5}

try:
    paceline.completed_steps()
except errors.UsageError:
    pass
else:
    raise AssertionError("completed_steps() must raise before distribute()")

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
assert not paceline.finished()

caught_by = {
    errors.PacelineError: [
        errors.BatchNeeded("text"),
        errors.CheckpointDamaged("text"),
        errors.LaunchError("text"),
        errors.NotFinite("text"),
        errors.PeerLost("text"),
        errors.ProcessStopped("text"),
        errors.ProtocolError(reason="label", message="text"),
        errors.ReplayError("text"),
        errors.SpecError(problems=["text"]),
        errors.UsageError("text"),
        errors.WeightsDiffer("text"),
        errors.WorkerQuarantined("text"),
    ],
    errors.UsageError: [errors.ModelMismatch("text"), errors.StoreRefused("text")],
    errors.PeerLost: [
        errors.PlaceTaken("text"),
        errors.RingMadeAnew("text"),
        errors.StoreUnreachable("text"),
        errors.Unreachable("text"),
    ],
}
for base, raised in caught_by.items():
    for error in raised:
        with suppress(base):
            raise error
        assert (str(error), error.from_peer) == ("text", False)
assert errors.SpecError(["text"]).problems == ["text"]
assert errors.ProtocolError("label", "text").reason == "label"
