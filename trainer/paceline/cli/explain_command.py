"""`paceline explain`: estimate each strategy's throughput from a run's measured step times."""

from collections.abc import Iterator

from paceline.diagnosis.reports import formatting, steps_csv
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline_core.diagnosis import advice
from paceline_core.errors import SpecError
from paceline_core.updates.simulation import StepTimes


def explain(run: Run) -> Iterator[str]:
    """Yield the lines of the comparison table and a recommendation. Raises SpecError if there are too few steps."""
    times = measured(run)
    spec = run.training().spec
    if spec.runs_command:
        raise SpecError([f"{run.name}: a command cannot use another strategy; that needs paceline.distribute()"])
    estimates = advice.compared(times, spec.mode, spec.knobs)
    current = estimates[spec.mode]
    width = max(map(len, estimates))
    yield f"{run.name}: {spec.mode}, {len(times.own)} workers"
    yield f"{'strategy':{width}}  batches / second  vs {spec.mode}"
    for name, estimate in estimates.items():
        yield f"{name:{width}}  {estimate.batches:16.1f}  {estimate.batches / current.batches:.2f}"
    yield formatting.advised(advice.best(estimates, spec.mode), spec.mode)
    yield formatting.ESTIMATE_CAVEAT


def measured(run: Run) -> StepTimes:
    """Return the durations of each worker's most recent steps. Raises SpecError."""
    times = advice.step_times(steps_csv.read(run.folder, None, rounds=False).latest)
    if times is None:
        raise SpecError(
            [
                f"{run.name}: an estimate needs at least {advice.MIN_STEPS} steps from each worker, and at most "
                f"{advice.MAX_WORKERS} workers"
            ]
        )
    return times
