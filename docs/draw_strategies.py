"""Draws docs/images/strategy-*.svg: what four workers did in each strategy, one of them four times slower."""

import csv
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.runs import train
from paceline_core.diagnosis import advice
from paceline_core.diagnosis.attribution import PHASES
from paceline_core.modes import MODES
from paceline_core.strategies import STRATEGIES

FOLDER = Path(__file__).with_name("images")
# what is drawn begins so long after the first step, and lasts so long
WORKERS = 4
BEGIN = 2.5
SECONDS = 3.5
SETTINGS: dict[str, dict[str, Any]] = {"LocalSteps": {"steps": 8, "quorum": 3}, "Asynchronous": {"maxStaleness": 16}}
SCRIPT = """
import random, time, torch, paceline
model = torch.nn.Linear(8, 8)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
chance, slow = random.Random(paceline.rank()), 4 if paceline.rank() == 3 else 1
for _ in range(80 // slow):
    optimizer.zero_grad()
    time.sleep(0.1 * slow * chance.uniform(0.85, 1.15))
    model(torch.randn(8, 8)).square().mean().backward()
    optimizer.step()
"""
WIDTH = 760
ROW = 24
THICK = 14
NAMES = 70
FOOT = 22
STYLE = (
    "text{font:12px sans-serif;fill:#7a8494}.counts{fill:#2f6fde}.rejected{fill:#d1463d}"
    ".waits{fill:#98a3b3;opacity:.45}.exchange{fill:#e07b00}"
)


class Step(NamedTuple):
    """One of a worker: when it began, its own work, what it then waited, and whether it counted. Seconds."""

    worker: int
    began: float
    own: float
    waited: float
    accepted: bool
    version: int


def steps(file: Path) -> list[Step]:
    """Those of a run, from its first on."""
    with file.open() as opened:
        rows = [{k: v for k, v in row.items() if v} for row in csv.DictReader(opened)]
    first = min(float(row["time"]) - float(row["wall"]) for row in rows)
    return [
        Step(
            int(row["worker"]),
            float(row["time"]) - float(row["wall"]) - first,
            *advice.split(float(row["wall"]), {phase: float(row.get(phase, 0)) for phase in PHASES}),
            row["accepted"] == "True",
            int(row["version"]),
        )
        for row in rows
    ]


def drawn(found: Sequence[Step], exchanges: bool) -> Iterator[str]:
    """The picture, piece by piece; with `exchanges` those after which a worker had other parameters are marked."""
    height = WORKERS * ROW + FOOT
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}"><style>{STYLE}</style>'
    scale = (WIDTH - NAMES) / SECONDS
    for worker in range(WORKERS):
        top = worker * ROW + 5
        version = None
        yield f'<text x="0" y="{top + 11}">worker-{worker}</text>'
        for step in sorted(it for it in found if it.worker == worker):
            for begin, seconds, kind in (
                (step.began, step.own, "counts" if step.accepted else "rejected"),
                (step.began + step.own, step.waited, "waits"),
            ):
                left = max(begin, BEGIN)
                right = min(begin + seconds, BEGIN + SECONDS)
                if right - left > 0.004:
                    x = NAMES + (left - BEGIN) * scale
                    width = (right - left) * scale - 1
                    yield f'<rect class="{kind}" x="{x:.1f}" y="{top}" width="{max(width, 0.5):.1f}" height="{THICK}"/>'
            end = step.began + step.own + step.waited
            if exchanges and version not in (None, step.version) and BEGIN < end < BEGIN + SECONDS:
                x = NAMES + (end - BEGIN) * scale
                yield f'<rect class="exchange" x="{x - 2:.1f}" y="{top - 3}" width="3" height="{THICK + 6}"/>'
            version = step.version
    yield from _legend(height - 6, found, exchanges)
    yield "</svg>\n"


def _legend(at: int, found: Sequence[Step], exchanges: bool) -> Iterator[str]:
    names = {"counts": "its steps", "waits": "waits for others"}
    names |= {} if all(it.accepted for it in found) else {"rejected": "rejected"}
    names |= {"exchange": "exchange"} if exchanges else {}
    for number, (kind, name) in enumerate(names.items()):
        x = NAMES + 140 * number
        yield f'<rect class="{kind}" x="{x}" y="{at - 9}" width="10" height="10"/>'
        yield f'<text x="{x + 15}" y="{at}">{name}</text>'


def main() -> None:
    """Run each strategy, and draw it."""
    for name, strategy in STRATEGIES.items():
        _, folder = train(SCRIPT, WORKERS, strategy=name, settings=SETTINGS.get(name))
        picture = "".join(drawn(steps(folder / "steps.csv"), MODES[name].knobs.local is not None))
        (FOLDER / f"strategy-{strategy.field}.svg").write_text(picture)
        print(f"{name}: drawn", flush=True)


if __name__ == "__main__":
    main()
