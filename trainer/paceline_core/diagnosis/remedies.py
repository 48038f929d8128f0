"""All advice, in one table. A finding gets the first entry whose precondition was measured, and otherwise none."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.losses import Kind, Loss
from paceline_core.diagnosis.measurements import Phase, WorkerFacts
from paceline_core.diagnosis.samples import Activity, Line

FREE_CPU = 0.5  # A loader process needs about this much of an idle CPU.
HANDOVER_SECONDS = 0.003  # What it costs the training thread to get a batch from another process.
MIN_GAIN = 0.08
MUCH_LESS = 0.8  # A gain below this share of the cost is stated.


@dataclass(frozen=True)
class Seen:
    """The evidence for choosing advice: a loss, its cost and line, and the facts of its worst or a typical worker."""

    loss: Loss
    cost: float
    step_seconds: float
    line: Line | None
    facts: WorkerFacts

    def share(self, *activities: Activity) -> float:
        """Return the share of the loss that these activities have."""
        lines = self.loss.lines
        return sum(lines[line] for line in lines if line.activity in activities) / (sum(lines.values()) or 1.0)

    def mostly(self, *activities: Activity) -> bool:
        """Return True if these activities have most of the loss."""
        return self.share(*activities) >= 0.5

    @property
    def loaders(self) -> int:
        """Return the number of loader processes that would keep up, as far as there are CPUs for them."""
        now = self.facts.script.loader_processes
        needed = math.ceil((now or self.cost) / max(1 - self.cost, 0.01))
        room = math.ceil((self.facts.free_cpus or 0.0) / self.facts.cpu.processes + self.cost)
        return max(now + 1, min(needed, now + room))

    @property
    def loading_gain(self) -> float:
        """Return the share of the step that more loader processes can save, given the idle CPUs."""
        cpu, script = self.facts.cpu, self.facts.script
        if (free := self.facts.free_cpus or 0.0) < FREE_CPU:
            return 0.0
        used = min(max(0.0, cpu.available - free), cpu.processes * (cpu.threads + script.loader_processes))
        gain = min(self.cost * self.share(Activity.FETCHING, Activity.AWAITING_LOADER), free / (used + free))
        return gain - (
            0.0 if script.loader_processes else HANDOVER_SECONDS * script.backward_passes / self.step_seconds
        )

    @property
    def threads(self) -> int:
        """Return the threads that fit each worker."""
        return max(1, self.facts.cpu.available // self.facts.cpu.processes)


class Remedy(NamedTuple):
    """Advice for a cause or one kind of it. The text is formatted with a `Seen`. `gain` is a share of the step."""

    subject: FindingCause | Kind
    text: str
    applies: Callable[[Seen], object] = lambda _: True
    gain: Callable[[Seen], float] = lambda seen: seen.cost


def _part(*activities: Activity) -> tuple[Callable[[Seen], bool], Callable[[Seen], float]]:
    """Return the precondition and the gain of advice that removes these activities."""
    return (lambda seen: seen.mostly(*activities)), (lambda seen: seen.cost * seen.share(*activities))


def _is_throttled(seen: Seen) -> bool:
    return bool(seen.loss.gaps) and seen.facts.is_throttled


def _loaders_help(activity: Activity) -> Callable[[Seen], bool]:
    return lambda seen: seen.mostly(activity) and seen.loading_gain >= MIN_GAIN


def _grows_in_backward(seen: Seen) -> bool:
    slowdown = seen.loss.slowdown
    return slowdown is not None and slowdown.is_steady and slowdown.phase is Phase.BACKWARD


RAISE_CPU_LIMIT = "Raise the pod's CPU limit, or remove it and keep the request."
OWN_WORK = (FindingCause.SCRIPT, FindingCause.BETWEEN_STEPS)
TABLE = (
    *(
        Remedy(cause, RAISE_CPU_LIMIT, _is_throttled)
        for cause in (FindingCause.COMPUTE, FindingCause.DATA, FindingCause.SEND)
    ),
    Remedy(Kind.HELD_CLOCK, "Check the GPU's cooling and power limit with nvidia-smi -q."),
    Remedy(FindingCause.COMPUTE, "Check what else runs on the node, or move the worker.", lambda seen: seen.loss.gaps),
    Remedy(FindingCause.COMPUTE, "Detach each tensor that carries a step's graph into the next.", _grows_in_backward),
    Remedy(FindingCause.SEND, "Check the node's network link, and what else uses it."),
    Remedy(FindingCause.SERVER, "Give the servers more CPUs, or raise parameterServer.replicas."),
    Remedy(FindingCause.UNEVEN_STAGES, "Move layers from this stage to the others.", lambda seen: seen.loss.gaps),
    Remedy(
        FindingCause.DATA,
        "The loader's processes start again and again. Create the DataLoader once, before the loop.",
        lambda seen: seen.mostly(Activity.STARTING_LOADER) and seen.facts.script.has_persistent_loader,
    ),
    Remedy(
        FindingCause.DATA,
        "The loader's processes start again in each epoch. Set the DataLoader's persistent_workers=True.",
        *_part(Activity.STARTING_LOADER),
    ),
    Remedy(
        FindingCause.DATA,
        "Set the DataLoader's num_workers={0.loaders} and persistent_workers=True, so that it loads during the step.",
        _loaders_help(Activity.FETCHING),
        lambda seen: seen.loading_gain,
    ),
    Remedy(
        FindingCause.DATA,
        "Raise the DataLoader's num_workers to {0.loaders}.",
        _loaders_help(Activity.AWAITING_LOADER),
        lambda seen: seen.loading_gain,
    ),
    Remedy(
        FindingCause.GARBAGE_COLLECTION,
        "Remove this call of gc.collect(), or make it rarely and in the same step on all workers.",
        lambda seen: seen.line and seen.line.call == "gc.collect",
    ),
    Remedy(
        FindingCause.GARBAGE_COLLECTION,
        "Call gc.disable(), and gc.collect() in the same step on all workers, such as every hundredth.",
        lambda seen: seen.facts.is_observed,
    ),
    Remedy(
        FindingCause.GARBAGE_COLLECTION,
        "Raise workers.collectGarbageEverySteps, or keep fewer Python objects.",
        lambda seen: seen.facts.script.collects_together,
    ),
    Remedy(
        FindingCause.GARBAGE_COLLECTION,
        "Make all workers collect together and rarely, with workers.collectGarbageEverySteps.",
    ),
    Remedy(
        FindingCause.UNEVEN_BATCHES,
        "Check that the lengths given to paceline.shard() match the work, or split the longest samples.",
        lambda seen: seen.facts.script.balances_lengths,
    ),
    Remedy(
        FindingCause.UNEVEN_BATCHES,
        "Give the workers equal work in each step with paceline.shard(loader, lengths=...).",
        lambda seen: seen.facts.script.shards_data,
    ),
    Remedy(
        FindingCause.UNEVEN_BATCHES,
        "Give the workers equal work in each step, with a sampler that groups samples by length.",
    ),
    Remedy(
        FindingCause.COMMUNICATION,
        "Set parameterServer.reduceInPod, so that the {0.facts.script.pod_senders} workers of a pod push one gradient.",
        lambda seen: seen.facts.script.pod_senders > 1 and not seen.loss.slowdown,
        lambda seen: seen.cost * (1 - 1 / seen.facts.script.pod_senders),
    ),
    Remedy(
        FindingCause.COMMUNICATION,
        "Do twice the work per exchange, with larger batches or more accumulation steps.",
        lambda seen: not (seen.facts.blind_spot or seen.loss.slowdown),
        lambda seen: seen.cost / 2,
    ),
    Remedy(
        Kind.NEEDLESS_EXCHANGES,
        "Run all but the last forward and backward pass of a step inside paceline.no_sync().",
        lambda seen: seen.facts.script.is_distributed,
    ),
    Remedy(
        Kind.NEEDLESS_EXCHANGES,
        "Run all but the last forward and backward pass of a step inside the DDP model's no_sync().",
    ),
    Remedy(
        FindingCause.SCRIPT,
        "Replace this Python code with a few operations on whole tensors, or compute its result once.",
        lambda seen: seen.line and seen.line.activity is Activity.PYTHON_LOOP and seen.mostly(Activity.PYTHON_LOOP),
        lambda seen: seen.cost * seen.share(Activity.PYTHON_LOOP),
    ),
    Remedy(FindingCause.BETWEEN_STEPS, "Evaluate less often, or on fewer samples.", *_part(Activity.EVALUATING)),
    *(Remedy(cause, "Save or log less often, or in the background.", *_part(Activity.WRITING)) for cause in OWN_WORK),
    *(
        Remedy(cause, "Do this work less often, in the background, or on all workers.", lambda seen: seen.loss.gaps)
        for cause in OWN_WORK
    ),
    Remedy(
        Kind.ANOMALY_DETECTION,
        "Turn off torch.autograd.set_detect_anomaly, or your framework's detect_anomaly, unless you are debugging.",
    ),
    Remedy(
        Kind.COMPILING,
        "Run with TORCH_LOGS=recompiles to see why. Keep shapes fixed, and pass changing numbers as tensors.",
    ),
    Remedy(
        Kind.TOO_FEW_CPUS,
        "Lower each worker's threads to {0.threads}, in torch.set_num_threads() or OMP_NUM_THREADS.",
        lambda seen: seen.facts.cpu.threads > 1,
    ),
    Remedy(Kind.TOO_FEW_CPUS, "Run fewer workers or servers on this machine, or give them more CPUs."),
)


def advice(seen: Seen) -> tuple[str, float | None]:
    """Return the advice and the share of the step time that it can save, or "" and None."""
    subject = seen.loss.kind or seen.loss.cause
    remedy = next((each for each in TABLE if each.subject is subject and each.applies(seen)), None)
    if remedy is None:
        return "", None
    gain = remedy.gain(seen)
    stated = f" This can save about {gain:.0%}." if gain < MUCH_LESS * seen.cost else ""
    return remedy.text.format(seen) + stated, gain
