"""Resuming with another number of workers uses each sample once per epoch."""

import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from paceline.base.files.content import Content
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.snapshot import merge
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.data.epochs import Epochs
from paceline.training.data.loop_inference import LoopTracker
from paceline.training.data.position import DataPosition, add_discarded
from paceline.training.data.position import Run as DatasetRun
from paceline.training.data.remainder import WHOLE, Uneven
from paceline.training.data.sampling import batched, share
from paceline.training.model import state_values
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.resume import ResumeState
from paceline.training.recovery.script_state import ScriptState
from paceline_core.errors import UsageError
from tests.support.runs import Outcome, command, environment, manifest, write
from tests.support.script_edits import edited
from tests.support.trainer.restarts import ended, killed_when, started, steps_of
from tests.support.trainer.sampling import Worker, no_counting_for_others  # noqa: F401 - a fixture

SCRIPT = """
import os, torch, paceline
from torch import nn
torch.manual_seed(3)
class Data(torch.utils.data.{kind}):
    {body}
model = nn.Linear(1, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.005 * paceline.world_size())
model, optimizer = paceline.distribute(model, optimizer)
loader = paceline.shard(torch.utils.data.DataLoader(Data(), batch_size=4, shuffle={shuffle}))
seen, last = open(f"{{os.environ['SEEN']}}-{{paceline.rank()}}", "a"), int(os.environ["LAST"])
drawn = open(f"{{os.environ['SEEN']}}-drawn-{{paceline.rank()}}", "a")
step = 0
for epoch in range(2):
    for x in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x[:, None] / 100), x[:, None]).backward()
        optimizer.step()
        step += 1
        print(epoch, *map(int, x), file=seen, flush=True)
        print(torch.rand(1, dtype=torch.float64).item(), file=drawn, flush=True)
        if step == last: raise SystemExit
open(f"{{os.environ['SEEN']}}-rate", "w").write(str(optimizer.param_groups[0]["lr"]))
"""
ITEMS = 240
MAPPED = SCRIPT.format(
    kind="Dataset",
    shuffle=True,
    body=f"def __len__(self): return {ITEMS}\n    def __getitem__(self, i): return torch.tensor(float(i))",
)
STREAMED = SCRIPT.format(
    kind="IterableDataset",
    shuffle=False,
    body=f"def __iter__(self): return (torch.tensor(float(i)) for i in range({ITEMS}))",
)
SAVED = 10  # steps


def outcome_of(
    where: Path,
    script: str,
    mode: str,
    workers: int,
    last: int,
    resume: Path | None = None,
    checkpoint: Mapping[str, int] = {"everySteps": SAVED},
) -> Outcome:
    where.mkdir()
    document = manifest(["python", "train.py"], mode, workers=workers, servers=2, checkpoint=checkpoint)
    variables = environment() | {"SEEN": str(where / "seen"), "LAST": str(last)}
    arguments = command(write(where, script, document), where / "run", *(("--resume", str(resume)) if resume else ()))
    done = subprocess.run(arguments, cwd=where, env=variables, capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return Outcome(done.returncode, done.stdout + done.stderr, where / "run")


def batches(where: Path, workers: int) -> list[list[list[int]]]:
    """Return each worker's batches, each as its epoch followed by its items."""
    lines = [(where / f"seen-{worker}").read_text().splitlines() for worker in range(workers)]
    return [[[int(word) for word in line.split()] for line in each] for each in lines]


def once(where: Path, workers: int) -> list[list[list[int]]]:
    """Return each worker's batches, without the repeats that stale gradients caused."""
    return [[list(line) for line in dict.fromkeys(map(tuple, worker))] for worker in batches(where, workers)]


def items(lines: Sequence[Sequence[Sequence[int]]], epoch: int) -> Counter[int]:
    return Counter(item for worker in lines for line in worker if line[0] == epoch for item in line[1:])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "before", "after", "script"),
    [
        ("Synchronous", 2, 4, MAPPED),
        ("AllReduce", 3, 2, MAPPED),
        ("Synchronous", 3, 1, STREAMED),
        ("AllReduce", 2, 4, STREAMED),
    ],
    ids=["more", "fewer", "alone", "twice as many"],
)
@pytest.mark.sweep_except("more", "fewer")
def test_resharding_uses_each_sample_once(tmp_path: Path, mode: str, before: int, after: int, script: str) -> None:
    outcome_of(tmp_path / "before", script, mode, before, last=SAVED + 3)
    outcome = outcome_of(tmp_path / "after", script, mode, after, last=0, resume=tmp_path / "before/run")
    assert outcome.result["resumed_from"].endswith(f"step-{SAVED:09}")
    until_then = [worker[:SAVED] for worker in batches(tmp_path / "before", before)]
    since = batches(tmp_path / "after", after)
    assert items([*until_then, *since], 0) == Counter(range(ITEMS)), "none lost, none twice"
    assert items(since, 1) == Counter(range(ITEMS))
    assert len({len(worker) for worker in since}) == 1
    assert float((tmp_path / "after/seen-rate").read_text()) == 0.005 * before, "as it was saved"
    assert "using the checkpoint's settings" in outcome.output
    drawn = [set((tmp_path / f"after/seen-drawn-{rank}").read_text().split()) for rank in range(after)]
    for added in range(before, after):
        assert drawn[added].isdisjoint(set().union(*drawn[:added])), "an added worker has its own random numbers"


@pytest.mark.slow
def test_asynchronous_resharding_divides_remaining_samples(tmp_path: Path) -> None:
    """The workers are in different epochs at each checkpoint."""
    script = edited(
        MAPPED, {"        step += 1\n": "        step += 1; __import__('time').sleep(0.02 * paceline.rank())\n"}
    )
    before, resume = [list[list[int]]()], None
    for number, workers in enumerate((3, 2, 4)):
        settings = {"everySteps": 25, "keep": 50}
        outcome_of(tmp_path / str(number), script, "Asynchronous", workers, 0, resume, checkpoint=settings)
        where, step = tmp_path / str(number), 25 * (number + 1)
        for epoch in range(2):
            used = items([*before, *once(where, workers)], epoch)
            assert set(used) == set(range(ITEMS)), "none is lost"
            assert used.total() <= ITEMS + 10, "none is there twice, but for filling up an uneven rest"
        resume = where / f"run/checkpoints/step-{step:09}"
        for worker, known in enumerate(once(where, workers)):
            data = state_values.decode((resume / f"worker-{worker}.state").read_bytes())["data"][0]
            given = [line for line in known if line[0] == data["epoch"]][: data["given"]]
            before.append([line for line in known if line[0] < data["epoch"]] + given)
    assert len({tuple(line) for worker in before for line in worker}) > 20


@pytest.mark.slow
def test_repeated_resharding_uses_each_sample_once(tmp_path: Path) -> None:
    numbers = (2, 3, 1)
    resume, parts = None, []
    for number, workers in enumerate(numbers):
        last = 0 if number == len(numbers) - 1 else SAVED + 1
        script = edited(MAPPED, {"batch_size=4": "batch_size=2"})
        outcome_of(tmp_path / str(number), script, "Synchronous", workers, last, resume)
        resume = tmp_path / str(number) / "run"
        kept = None if last == 0 else SAVED
        parts += [worker[:kept] for worker in batches(tmp_path / str(number), workers)]
    assert items(parts, 0) == Counter(range(ITEMS))


COUNTED = """
class Steps(torch.optim.lr_scheduler.LRScheduler):  # Other registered objects would rule out a replacement.
    def __init__(self): pass
    made = 0
    def state_dict(self): return {"made": self.made}
    def load_state_dict(self, held): self.made = held["made"]
steps = Steps()
paceline.state(steps=steps)
"""


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["Synchronous", "AllReduce"])
def test_resharding_with_kills_uses_each_sample_once(tmp_path: Path, mode: str) -> None:
    """One of two workers is killed; after a resume with three, a worker and then a server or another worker."""
    script = edited(
        MAPPED,
        {
            "step = 0\n": COUNTED,
            "step += 1\n": "steps.made += 1; __import__('time').sleep(0.05)\n",
            "if step == last": "if steps.made == last",
        },
    )
    arguments, parts, saved = list[str](), [], 15  # After 15 steps, the remainder divides by three.
    for number, (workers, victims) in enumerate(((2, ["worker-1"]), (3, ["worker-2", "ps-0"]))):
        folder, last = tmp_path / str(number), 0 if number else saved + 3
        folder.mkdir()
        document = manifest(["python", "train.py"], mode, workers=workers, servers=2, checkpoint={"everySteps": saved})
        runner = started(folder, document, script, arguments, LAST=str(last))
        for count, victim in enumerate(victims):
            name = "worker-0" if victim == "ps-0" and mode == "AllReduce" else victim
            killed_when(runner, name, lambda: steps_of(folder) >= 5 + 10 * count)  # noqa: B023 - called within this iteration
        outcome = ended(runner, folder)
        assert outcome.code == 0, outcome.output
        assert len(outcome.result["restarts"]) == len(victims)
        parts.append(once(folder, workers))
        arguments = ["--resume", str(folder / "run")]
    assert outcome.result["resumed_from"].endswith(f"step-{saved:09}")
    before = [worker[:saved] for worker in parts[0]]
    for epoch in range(2):
        assert items([*before, *parts[1]], epoch) == Counter(range(ITEMS)), "none lost, none twice"


def test_resharded_position_skips_consumed_samples() -> None:
    for workers, size, given in ((2, 4, 3), (5, 1, 7), (3, 8, 2)):
        place = DataPosition(0, given, {}, size, 12).for_resharding(workers)
        order = list(range(12, 500))
        handed = [list(batched(share(order, rank, workers, False), size, False))[:given] for rank in range(workers)]
        assert sorted(i for worker in handed for batch in worker for i in batch) == order[: place.base - 12]
        assert place.given == 0
    ended = DataPosition(3, None, {}, 4, 12)
    assert ended.for_resharding(7) is ended
    with pytest.raises(UsageError, match="shards the data itself"):
        DataPosition(0, 2, {}, None, 0).for_resharding(2)


def test_uneven_resharding_keeps_unconsumed_samples() -> None:
    """Return three positions: one worker has finished epoch 0, one is at its second batch, and one is in epoch 1."""
    order, at = list(range(24)), DataPosition(0, 1, {}, 2)
    place = at.for_uneven_resharding([(0, None), (0, 1), (1, 3)])
    assert (place.epoch, place.given) == (0, 0)
    assert list(place.rest.of(order)) == [i for i in order if i % 3 == 1 and i // 3 >= 2]
    later = replace(place, epoch=1)
    assert list(later.rest.of(order)) == [i for i in order if i % 3 != 2 or i // 3 >= 6]
    again = place.for_uneven_resharding([(0, 1), (1, 2)])
    left = list(place.rest.of(order))
    assert list(again.rest.of(order)) == [i for n, i in enumerate(left) if n % 2 == 0 and n // 2 >= 2]
    assert DataPosition.from_stored(asdict(again)) == again
    ended = DataPosition(0, None, {}, 2)
    assert ended.for_uneven_resharding([(0, None), (0, None)]) == ended
    begun = ended.for_uneven_resharding([(0, None), (1, 1)])
    assert (begun.epoch, begun.given, [*begun.uneven]) == (0, None, [1])
    with pytest.raises(UsageError, match="shards the data itself"):
        DataPosition(0, 2, {}, None).for_uneven_resharding([(0, 2), (0, 1)])


def test_epoch_finished_before_resharding_still_counts() -> None:
    epochs, seen = Epochs(lambda: 0), list[int]()
    epochs.seek(DataPosition(0, None, uneven={1: Uneven(WHOLE, (None, None))}))
    for _ in range(3):
        epoch = epochs.begin()
        if epochs.before(epoch, 2) is None:
            epochs.reach(epoch)
        epochs.end(epoch)
        seen.append(epoch.epoch)
    assert seen == [0, 1, 2]


def encoded_state(steps: int, asker: int, **places: tuple[int, int | None]) -> bytes:
    """Return a worker's encoded state, with an epoch and a batch count for each dataset."""
    data = {int(name[1:]): asdict(DataPosition(*place, {0: 1}, 4)) for name, place in places.items()}
    return state_values.encode({"numbers": [steps], "asker": asker, "data": data})


@pytest.mark.parametrize(
    ("states", "behind", "places"),
    [
        ((encoded_state(50, 1, _0=(4, None)), encoded_state(20, 0, _0=(2, 3))), 20, {0: [(4, None), (2, 3)]}),
        ((b"", encoded_state(20, 0, _0=(2, 3))), 20, {0: [(2, None), (2, 3)]}),
        (
            (encoded_state(30, 0, _0=(2, 3)), encoded_state(50, 1, _0=(4, None), _1=(0, 7))),
            30,
            {0: [(2, 3), (4, None)], 1: [(0, 0), (0, 7)]},
        ),
    ],
    ids=["one has ended, and evaluates", "one has no state", "one reads another data set by now"],
)
def test_merged_state_resumes_from_slowest_worker(
    states: Sequence[bytes], behind: int, places: Mapping[int, list[tuple[int, int | None]]]
) -> None:
    merged = state_values.decode(merge(states.__getitem__, len(states)))
    assert merged["numbers"] == [behind]
    assert merged["places"] == places
    assert merged["data"].keys() == places.keys()


def test_merge_keeps_positions_of_discarded_datasets() -> None:
    def state(ended: int, given: int) -> bytes:
        runs: list[DatasetRun] = []
        for number in range(ended):
            add_discarded(runs, number, asdict(DataPosition(0, None, {}, 4)))
        assert len(runs) == 1
        return state_values.encode(
            {
                **state_values.decode(encoded_state(ended, ended)),
                "ended": runs,
                "data": {ended: asdict(DataPosition(0, given, {}, 4))},
            }
        )

    sets = Worker(0, 1, {}).sets
    resume = ResumeState(ScriptState(LoopTracker(sets, PhaseClock())), ResumeHost(), lambda *_: None)
    resume.start(merge([state(5, 2), state(6, 1)].__getitem__, 2))
    goals = sets._goals
    assert {number: (place.epoch, place.given) for number, place in goals.items()} == {
        **dict.fromkeys(range(5), (0, None)),
        5: (0, 0),
        6: (0, 0),
    }
    assert [goals[number].uneven[0].given for number in (5, 6)] == [(8, None), (0, 4)]


@pytest.mark.parametrize(("before", "expected"), [(3, [0, 1, 2, 2, 2]), (1, [0] * 5)])
def test_added_workers_copy_state_of_last_rank(tmp_path: Path, before: int, expected: list[int]) -> None:
    """Worker 0 is a poor model, because its script may read extra batches."""
    files = tuple(
        Folder(tmp_path).write(f"worker-{worker}.state", Content.of(bytes([worker]))) for worker in range(before)
    )
    restored = Restored(Folder(tmp_path), Manifest(1, (1,), "test", "", 0.0, 1, before, {}, files))
    assert [restored.worker_state(worker)[0] for worker in range(5)] == expected
