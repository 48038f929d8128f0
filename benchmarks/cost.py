"""Measure what measuring costs a script that calls `paceline.distribute`, after a training's first minute.

Blocks of steps with and without measuring alternate in one run. The model is that of the benchmark `observing`.
"""

import statistics
from collections.abc import Iterator

from benchmarks.observing import MODEL, STEPS, TARGET, relative_cost
from benchmarks.runs import train

WORKERS = 2
PAIRS = 120
MODES = ("AllReduce", "Synchronous", "Asynchronous")

# Without measuring, hooks, marks and rows do nothing. What the exchange itself needs stays.
SCRIPT = """
import functools, json, time, torch, transformers, paceline
from paceline.diagnosis.probe import phase_clock, phase_hooks, reporter, stack_sampler, step_losses, step_record
from paceline.diagnosis.probe import step_sample
measured = True
stack_sampler.EARLY_SAMPLES = 0
reporter.EARLY_SECONDS = 0
step_sample.SLOW_BUDGET = 0  # A block without measuring is no slow step.

def only_when_measured(owner, name, otherwise=lambda *a, **k: None):
    original = getattr(owner, name)
    setattr(owner, name, functools.wraps(original)(
        lambda *a, **k: original(*a, **k) if measured else otherwise(*a, **k)))

def keep_last(self, number, last, *_, **__):
    self.last = last
    self._phase_hooks.step_ended()

only_when_measured(phase_clock.PhaseClock, "enter")
for name in ("_forward", "_forward_done", "backward_ended", "gradient_ready"):
    only_when_measured(phase_hooks.PhaseHooks, name)
for name in ("backward_begins", "backward_ended", "optimizer_stepped"):
    only_when_measured(step_losses.StepLosses, name)
only_when_measured(step_record.StepRecords, "finish", keep_last)
only_when_measured(step_record.StepRecords, "sample_norm")

torch.set_num_threads(1)
{model}
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
model, optimizer = paceline.distribute(model, optimizer)
tokens = torch.randint(100, (2, 8), generator=torch.Generator().manual_seed(paceline.rank()))

def block(count):
    began = time.perf_counter(), time.thread_time()
    for _ in range(count):
        optimizer.zero_grad()
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
    return (time.perf_counter() - began[0]) / count, (time.thread_time() - began[1]) / count

block(2 * step_sample.EARLY_STEPS)
blocks = [[], []]
for number in range({pairs}):
    for measured in (True, False) if number % 2 else (False, True):
        blocks[measured].append(block({steps}))
print(json.dumps(dict(blocks=blocks)))
"""


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| mode | step | longer step | 95% interval | more CPU time in the training thread | 95% interval | target |"
    yield "|---|---|---|---|---|---|---|"
    for mode in MODES:
        script = SCRIPT.format(model=MODEL, pairs=PAIRS, steps=STEPS)
        blocks = train(script, WORKERS, strategy=mode)[0]["blocks"]
        without, measured = (list(zip(*each, strict=True)) for each in blocks)
        costs = map(relative_cost, without, measured)
        cells = " | ".join(f"{cost:+.2%} | {low:+.2%} to {high:+.2%}" for cost, low, high in costs)
        yield f"| {mode} | {1e3 * statistics.median(without[0]):.0f} ms | {cells} | {TARGET:.1%} |"
