"""Local steps where workers are lost, are not equally fast, or have a slow network.

Workers sleep in the place of computing. Known figures: a server that merges what a quorum brings keeps 88 and 80 % of the
capacity with a million and two of chips in eight groups, where plain data parallel keeps 27 and 18 % (arXiv 2604.21428,
table 1); three crashes make a training 89 % longer with data parallel, and 15 % with 50 local steps (the project
beau-lilly); of 32 workers with 90 faults an hour 97.7 % of the throughput is left, and 16 are in an update (ft-diloco);
with 25, 50, 100 and 300 % more chips during half of the samples a training takes 0.90, 0.83, 0.75 and 0.62 of the time
(arXiv 2604.21428).
"""

import json
import os
import random
import time
import urllib.request
from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.chaos import SCRIPT, Run, fault, measure, wait_until_all_train
from benchmarks.runs import named, replayed, train
from benchmarks.stragglers import time_to
from benchmarks.strategies import SCRIPT as LINEAR

SECONDS = float(os.environ.get("PACELINE_CHAOS_SECONDS", "300"))  # with faults
WORKERS = int(os.environ.get("PACELINE_CHAOS_WORKERS", "32"))
EVERY_SECONDS = 40.0  # 90 faults an hour
GROUPS = 8
REPLAYED_FAULTS = 10
# A group of 150,000 chips, of which each fails once a year, stands still for 26 s every 210 s, as elastic data parallel
# does (its own restarts, fitted to the published figures); twice as many chips, half of that. Here both take half as long.
# the latter are those that a new process needs
AWAY_SECONDS = 13.0
BEGIN_SECONDS = 4.0
CHIPS = {"1.2 million chips": (105.0, 0.88), "2.4 million chips": (52.5, 0.80)}  # between failures; published
STEPS = {"steps": 20, "quorum": 4}
MORE_STEPS = {"steps": 50, "quorum": 4}  # as in the published figure
CRASHES = ("--kill", "worker-1@10s+5s", "--kill", "worker-2@22s+5s", "--kill", "worker-3@34s+5s")
PRESENT = (4, 5, 6, 8, 16, 4)  # so many of the workers train, for a minute each; the others are away
PRESENT_SECONDS = 60.0
SHORTER = {5: 0.90, 6: 0.83, 8: 0.75, 16: 0.62}  # published
RATES = {"1gbit": "1mb", "100mbit": "128kb", "10mbit": "64kb"}  # and what may be sent at once
SLOW_LINE = """
import json, time, statistics, torch, paceline
torch.set_num_threads(1)
model = torch.nn.Linear(512, 512)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001), total_steps={steps})
x, began = torch.randn(8, 512), 0.0
for step in range({steps}):
    optimizer.zero_grad()
    time.sleep(0.05)
    model(x).square().mean().backward()
    optimizer.step()
    began = began or time.perf_counter()
print(json.dumps(dict(seconds=(time.perf_counter() - began) / ({steps} - 1))))
"""


def rows() -> Iterator[str]:
    """Six tables, one line at a time."""
    seed = int(os.environ.get("PACELINE_SEED", random.randrange(1 << 30)))
    yield f"Seed {seed}; {SECONDS:g} s with faults."
    yield from _lost(seed)
    yield from replay(seed)
    yield from _groups(seed)
    yield from visitors()
    yield from _crashes()
    yield from _networks()


def _lost(seed: int) -> Iterator[str]:
    """Throughput and participation with many workers and faults."""
    yield f"\n| {WORKERS} workers, a fault every {EVERY_SECONDS:g} s | steps a second | of undisturbed | workers in an update |"
    yield "|---|---|---|---|"
    settings = {"steps": 20, "quorum": WORKERS // 2}
    quiet = measure(Run("LocalSteps", workers=WORKERS, least=WORKERS, settings=settings), None, SECONDS / 4)
    run = Run("LocalSteps", workers=WORKERS, least=WORKERS, settings=settings)
    merged = list[tuple[float, float]]()
    told = run.told

    def watched() -> dict[str, Any]:
        found = told()
        if found:
            merged.append(_participants(run))
        return found

    run.told = watched  # type: ignore[method-assign]
    chaos = measure(run, random.Random(seed), SECONDS, EVERY_SECONDS)
    workers, updates = (b - a for a, b in zip(merged[0], merged[-1], strict=True))
    yield f"| undisturbed | {quiet['rate']:.1f} | | |"
    yield f"| {chaos['faults']} faults | {chaos['rate']:.1f} | {chaos['rate'] / quiet['rate']:.1%} | {workers / updates:.1f} |"


def _participants(run: Run) -> tuple[float, float]:
    """Workers in all updates so far, and how many updates these are."""
    address = json.loads((run.folder / "endpoints.json").read_text())["metrics"]["ps-0"]
    page = urllib.request.urlopen(address).read().decode()
    name = "paceline_server_update_participants"
    found = {line.partition("{")[0]: float(line.split()[-1]) for line in page.splitlines() if line.startswith(name)}
    return found.get(f"{name}_sum", 0.0), found.get(f"{name}_count", 0.0)


def replay(seed: int) -> Iterator[str]:
    """Whether a run whose workers are stopped and cut off can be made again, and names none of them slow."""
    yield f"\n| {GROUPS} workers, stopped for 3 s or cut off | named | replayed |"
    yield "|---|---|---|"
    script = SCRIPT.replace("range(1000)", "range(1)")
    chance = random.Random(seed)
    run = Run("LocalSteps", script, GROUPS, GROUPS, STEPS)
    try:
        wait_until_all_train(run)
        for _ in range(REPLAYED_FAULTS):
            fault(run.workers(), chance, ("stop", "cut"))
            time.sleep(3)
        run.ends_within(600)
    finally:
        run.end()
    yield f"| {REPLAYED_FAULTS} faults | {named(run.folder)} | {replayed(run.folder)} |"


def _groups(seed: int) -> Iterator[str]:
    """The share of the capacity that was used, as `/status` tells it."""
    yield f"\n| {GROUPS} groups, each away for {AWAY_SECONDS:g} s now and then | productive | published |"
    yield "|---|---|---|"
    for name, (between, published) in CHIPS.items():
        chance = random.Random(seed)
        kills = list[str]()
        for group in range(GROUPS):
            at = chance.expovariate(1 / between)
            while at < SECONDS:
                kills += ["--kill", f"worker-{group}@{at:.1f}s+{AWAY_SECONDS - BEGIN_SECONDS:g}s"]
                at += AWAY_SECONDS + chance.expovariate(1 / between)
        settings = {"steps": 20, "quorum": 1}
        run = Run("LocalSteps", workers=GROUPS, least=GROUPS, settings=settings, arguments=kills)
        yield f"| {name} | {_productive(run):.0%} | {published:.0%} |"


def _productive(run: Run) -> float:
    """Its share of the time in which all trained, or were to."""
    last = dict[str, Any]()
    try:
        first = wait_until_all_train(run)["goodput"]
        while not last or last["seconds"] - first["seconds"] < SECONDS:
            time.sleep(1)
            last = run.told().get("goodput") or last
    finally:
        run.end()
    return float((last["productive"] - first["productive"]) / (last["seconds"] - first["seconds"]))


def visitors() -> Iterator[str]:
    """How long a training takes in half of which others come to help, by the steps of one whose helpers come and go."""
    yield f"\n| workers, {PRESENT_SECONDS:g} s each | steps a second | time, half of it with so many | published |"
    yield "|---|---|---|---|"
    last = (len(PRESENT) - 1) * PRESENT_SECONDS
    kills = list[str]()
    for worker in range(PRESENT[0], max(PRESENT)):
        comes = PRESENT_SECONDS * next(number for number, workers in enumerate(PRESENT) if workers > worker)
        kills += ["--kill", f"worker-{worker}@0s+{comes:g}s", "--kill", f"worker-{worker}@{last:g}s+{last:g}s"]
    settings = {"steps": 20, "quorum": PRESENT[0]}
    run = Run("LocalSteps", workers=max(PRESENT), least=max(PRESENT), settings=settings, arguments=kills)
    rates = list[float]()
    try:
        while not run.status().get("version"):
            time.sleep(0.1)
        began = time.monotonic()
        taken = _steps(run)
        for number, workers in enumerate(PRESENT, 1):
            time.sleep(max(0.0, began + number * PRESENT_SECONDS - time.monotonic()))
            before = taken
            taken = _steps(run)
            rates.append((taken - before) / PRESENT_SECONDS)
            share = (1 + rates[0] / rates[-1]) / 2
            yield f"| {workers} | {rates[-1]:.1f} | {share:.2f} | {SHORTER.get(workers, 1):.2f} |"
    finally:
        began_again = run.end()["all"]
    yield f"\nAll began again {began_again} times."


def _steps(run: Run) -> int:
    return sum(worker["step"] for worker in run.status()["workers"])


def _crashes() -> Iterator[str]:
    """Time to a loss with three crashes, beside that without."""
    yield "\n| time to a loss, four workers | undisturbed | three crashes | longer | published |"
    yield "|---|---|---|---|---|"
    cases: tuple[tuple[str, dict[str, Any] | None, str], ...] = (
        ("Synchronous", None, "+89%"),
        ("LocalSteps", STEPS, ""),
        ("LocalSteps", MORE_STEPS, "+15%"),
    )
    for strategy, settings, published in cases:
        calm, crashed = (_to_loss(strategy, settings, arguments) for arguments in ((), CRASHES))
        name = f"{strategy}, {settings['steps']} steps" if settings else strategy
        yield f"| {name} | {calm:.1f} s | {crashed:.1f} s | {crashed / calm - 1:+.0%} | {published} |"


def _to_loss(strategy: str, settings: dict[str, Any] | None, arguments: Sequence[str]) -> float:
    script = LINEAR.format(samples=4 * 1600 * 32, rate=0.0006, seconds=0.04, times="1")
    saves = {"everySeconds": 5}
    _, folder = train(script, 4, *arguments, strategy=strategy, settings=settings, checkpoint=saves)
    return time_to(folder / "steps.csv", 0.1, 4)


def _networks() -> Iterator[str]:
    """The time of a step by the speed of the network. Both ways and both workers share it."""
    yield f"\n| 1 MB of weights, steps of 50 ms, two workers | {' | '.join(RATES)} |"
    yield f"|---|{'---|' * len(RATES)}"
    local = {"steps": 50, "encoding": "Int8"}
    cases: list[tuple[str, str, dict[str, Any] | None, int]] = [
        ("Synchronous", "Synchronous", None, 20),
        ("LocalSteps, 50 steps, Int8", "LocalSteps", local, 200),
        ("the same, 45 steps overlap", "LocalSteps", local | {"overlapSteps": 45}, 200),
    ]
    for name, strategy, settings, steps in cases:
        taken = [_step_over(rate, strategy, settings, steps) for rate in RATES]
        yield f"| {name} | {' | '.join(f'{seconds * 1e3:.0f} ms' for seconds in taken)} |"


def _step_over(rate: str, strategy: str, settings: dict[str, Any] | None, steps: int) -> float:
    shaped = f"ip link set lo mtu 1500 up; tc qdisc add dev lo root tbf rate {rate} burst {RATES[rate]} latency 2s"
    inside = ["unshare", "--net", "sh", "-ec", f'{shaped}; exec "$@"', "sh"]
    script = SLOW_LINE.format(steps=steps)
    return float(train(script, 2, strategy=strategy, settings=settings, inside=inside)[0]["seconds"])
