"""Find the time that settings cost: debugging aids, recompiling, needless exchanges and too few CPUs."""

from collections.abc import Sequence

from paceline_core.diagnosis.findings import Cause
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.samples import Activity, Lines
from paceline_core.diagnosis.what_if import Losses
from paceline_core.diagnosis.wording import CONTENDED, Loss, duration

SAMPLED = {
    Activity.ANOMALY_DETECTION: (
        "autograd's anomaly detection takes {} per step, plus checks in the backward pass that often cost much more",
        "Turn off torch.autograd.set_detect_anomaly, or your framework's detect_anomaly, unless you are debugging.",
    ),
    Activity.COMPILING: (
        "torch.compile compiles again after the first steps, for {} per step on average",
        "Run with TORCH_LOGS=recompiles to see why. Keep shapes fixed, and pass changing numbers as tensors.",
    ),
}


def sampled(activity: Activity, per_step: float, lines: Lines, steps: int) -> Loss:
    """Return the loss of a setting that shows in the stacks."""
    evidence, advice = SAMPLED[activity]
    named = lines if activity is Activity.COMPILING else {}  # Anomaly detection slows every line.
    return Loss(Cause.SETTINGS, per_step * steps, named, setting=(evidence.format(duration(per_step)), advice))


def needless_exchanges(seconds: float, facts: Sequence[WorkerFacts]) -> Loss | None:
    """Return the part of these seconds of communication that no_sync would save, if there is one."""
    count = min(each.script.exchanges for each in facts)
    if count < 2:
        return None
    context = "paceline.no_sync()" if facts[0].script.is_distributed else "the DDP model's no_sync()"
    evidence = f"the gradients are exchanged {count} times in each step, and not only after the last backward pass"
    advice = f"Run all but the last forward and backward pass of a step inside {context}."
    return Loss(Cause.SETTINGS, seconds * (1 - 1 / count), setting=(evidence, advice))


def too_few_cpus(losses: Losses, explained: float, jitter: float, facts: Sequence[WorkerFacts]) -> Loss | None:
    """Return the loss if the training's own threads keep most workers waiting for a CPU.

    Other findings have `explained` some seconds of the usual compute time. The `jitter` is part of this loss.
    """
    cpu = sorted((each.cpu for each in facts), key=lambda each: each.waiting)[(len(facts) - 1) // 4]
    if cpu.waiting < CONTENDED or cpu.processes * cpu.threads <= cpu.available:
        return None
    runnable = cpu.running + cpu.waiting
    delayed = 1 - (cpu.running / runnable) ** cpu.threads  # An operator waits for the last of its threads.
    seconds = jitter + delayed * min(runnable * losses.seconds, max(0.0, losses.compute - explained))
    evidence = (
        f"{_count(cpu.processes, 'process', 'processes')} with {_count(cpu.threads, 'thread', 'threads')} in each "
        f"worker must share {_count(cpu.available, 'CPU', 'CPUs')}, so a worker waits for a CPU for "
        f"{cpu.waiting:.0%} of the time"
    )
    advice = "Run fewer workers, servers or loader processes on this machine, or give them more CPUs."
    if cpu.threads > 1:
        fitting = max(1, cpu.available // cpu.processes)
        advice = f"Lower each worker's threads to {fitting}, in torch.set_num_threads() or OMP_NUM_THREADS."
    return Loss(Cause.SETTINGS, seconds, setting=(evidence, advice))


def _count(number: int, one: str, several: str) -> str:
    return f"{number} {one if number == 1 else several}"
