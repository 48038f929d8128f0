"""Helpers for trainer/training/recovery/test_resume_data_position.py and the tests that build on it."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader

from paceline.training.data.loop_inference import LoopTracker
from paceline.training.recovery.declared_loops import DeclaredLoops
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.resume import ResumeState
from paceline.training.recovery.script_state import ScriptState
from tests.support.trainer.sampling import Nothing, Worker, numbers

WORLD_SIZE = 2
KINDS: dict[str, Callable[["Script"], None]] = {}
Kind = Callable[["Script"], None]


def kind(script: Kind) -> Kind:
    KINDS[script.__name__] = script
    return script


class Feeding(Nothing):
    """A fake training that forwards loader events to a `ResumeState`."""

    def __init__(self, own: ResumeState) -> None:
        super().__init__()
        self.own = own

    def batch_requested(self, data_set: Any, iteration: Any) -> None:
        self.sets.record_request(data_set.number)
        self.own.batch_requested(data_set.number, iteration)

    def iteration_ended(self, data_set: Any, iteration: Any) -> None:
        self.own.iteration_ended(data_set.number, iteration)

    def counts_steps(self) -> bool:
        return self.own.script_counts_steps

    def first_epoch(self, data_set: Any, count: int) -> int:
        first = super().first_epoch(data_set, count)
        if first:
            self.own.epochs_skipped()
        return first


@dataclass
class Counter:
    """A stateful object that a script registers."""

    count: int = 0

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


class Script(ResumeHost):
    """A script on one worker, which records its batches and takes snapshots after the steps in `ask`."""

    def __init__(self, rank: int, store: dict[str, Any], state: bytes, ask: tuple[int, ...]) -> None:
        torch.manual_seed(7)
        self.worker = Worker(rank, WORLD_SIZE, store, lambda: self.own.position_reached())
        self.groups = [self]
        self.gradient_time = self.forward_time = lambda: None
        self.script_state = ScriptState(LoopTracker(self.worker.sets, self))
        self.own = ResumeState(self.script_state, self, lambda *_: None)
        self.loops = DeclaredLoops(self.script_state, lambda: self.own, lambda: None)
        self.worker.training = Feeding(self.own)
        self.worker.training.sets = self.worker.sets
        self.optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1.0)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1, 0.5)
        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # it is, on the servers
        self.ask, self.states = ask, dict[int, bytes]()
        self.seen, self.evaluated = list[Any](), list[list[int]]()
        self.calls, self.are_clear = list[str](), True  # of paceline.mean, by the script's place
        self.number, self.shared, self.loaded_state = 0, (0, 0), lambda: None
        self.steps_to_replay = 0
        self.own.start(state)
        self.number = self.number_at_start = self.own.restored_steps(0)
        self.own.object_added()

    @property
    def last_gradient(self) -> float | None:
        return self.gradient_time()

    @property
    def last_forward(self) -> float | None:
        return self.forward_time()

    def state(self, **objects: Any) -> None:
        self.script_state.register(objects)
        self.own.object_added()

    def shard(self, loader: Any, lengths: Any = None) -> Any:
        return self.worker.shard(loader, lengths=lengths)

    def step(self, *batches: Any) -> None:
        """Record these batches, the learning rate and a random number, as dropout would draw one."""
        lr = self.optimizer.param_groups[0]["lr"]
        self.seen.append((*(b[0].tolist() if isinstance(b, list) else b.tolist() for b in batches), lr, torch.rand(1)))
        self.own.step_started(0)
        self.number += 1
        self.own.step_ended(0, self.number if self.number in self.ask else 0)
        self.worker.step()
        self.mean()

    def evaluate(self, loader: Any) -> None:
        self.evaluated.append([int(x) for (batch,) in loader for x in batch])
        self.mean()

    def mean(self) -> None:
        """Record a call of paceline.mean under the label that StoreClient.gather would use."""
        data, _ = self.worker.sets.position_label()
        here = sum(call.partition("#")[0] == data for call in self.calls)
        self.calls.append(f"{data}#{here}")
        self.are_clear = self.are_clear and self.worker.sets.has_stable_label()

    def send_snapshot(self, checkpoint: int, state: bytes) -> None:
        self.states[checkpoint] = state


def shuffled(count: int = 24, size: int = 3) -> DataLoader[Any]:
    return DataLoader(numbers(count), batch_size=size, shuffle=True)


@kind
def two_data_sets_in_turn_from_resumed_epochs(script: Script) -> None:
    one, two = script.shard(shuffled()), script.shard(shuffled(12, 2))
    for _ in one.epochs(3):
        for (x,) in one:
            script.step(x)
        for (y,) in two:
            script.step(y)
