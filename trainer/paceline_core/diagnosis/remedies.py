"""All advice, in one table. A finding gets the first entry whose precondition was measured, and otherwise none."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.losses import Kind, LostTime
from paceline_core.diagnosis.measurements import Phase, WorkerFacts
from paceline_core.diagnosis.samples import Activity, CodeLine
from paceline_core.statements import Statement

FREE_CPU = 0.5  # A loader process needs about this much of an idle CPU.
HANDOVER_SECONDS = 0.003  # What it costs the training thread to get a batch from another process.
MIN_GAIN = 0.08
MUCH_LESS = 0.8  # A gain below this share of the cost is stated.


@dataclass(frozen=True)
class Seen:
    """The evidence from which advice is chosen for one source of lost time.

    `cost` is its share of the step time, `line` the script's line that causes it, and `facts` describes the worst
    affected or a typical worker.
    """

    loss: LostTime
    cost: float
    step_seconds: float
    line: CodeLine | None
    facts: WorkerFacts

    @property
    def subject(self) -> FindingCause | Kind:
        """Return the key into `TABLE`: the specific kind of lost time if one was recognized, or else its cause."""
        return self.loss.kind or self.loss.cause

    @property
    def is_throttled(self) -> bool:
        """Return True if the slowest of the workers at fault often reaches its CPU limit."""
        return bool(self.loss.gaps) and self.facts.is_throttled

    @property
    def is_contended(self) -> bool:
        """Return True if the slowest of the workers at fault often waits for a CPU."""
        return bool(self.loss.gaps) and self.facts.cpu.is_contended

    @property
    def lacks_cpus(self) -> bool:
        """Return True if the idle CPUs were measured, and are too few for a loader process."""
        return self.facts.free_cpus is not None and self.facts.free_cpus < FREE_CPU

    def share(self, *activities: Activity) -> float:
        """Return the fraction of the lost time that was spent in these activities."""
        lines = self.loss.lines
        return sum(lines[line] for line in lines if line.activity in activities) / (sum(lines.values()) or 1.0)

    def mostly(self, *activities: Activity) -> bool:
        """Return True if at least half of the lost time was spent in these activities."""
        return self.share(*activities) >= 0.5

    @property
    def loaders(self) -> int:
        """Return the DataLoader `num_workers` to recommend: enough to keep up, limited by the idle CPUs."""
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
        """Return the number of threads per worker at which the workers do not oversubscribe the CPUs."""
        return max(1, self.facts.cpu.available // self.facts.cpu.processes)


@dataclass(frozen=True)
class Remedy(Statement[Seen]):
    """One piece of advice. `gain` returns the share of the step that it can save, by default all of the cost."""

    gain: Callable[[Seen], float] | None = None


def _part(*activities: Activity) -> tuple[Callable[[Seen], bool], Callable[[Seen], float]]:
    """Return two functions for advice that removes these activities: its precondition, and its gain."""
    return (lambda seen: seen.mostly(*activities)), (lambda seen: seen.cost * seen.share(*activities))


def _is_timed(seen: Seen) -> bool:
    """Return True if a timer has measured the lost time directly, so that advice about the timed work applies."""
    return seen.loss.seconds > 0


def _loaders_help(activity: Activity) -> Callable[[Seen], bool]:
    return lambda seen: seen.mostly(activity) and seen.loading_gain >= MIN_GAIN


def _waits_for_cpu(seen: Seen) -> bool:
    """Return True if the slowest worker's waits for a CPU can explain most of its extra time."""
    return seen.is_contended and seen.facts.cpu.waiting * seen.step_seconds >= max(seen.loss.gaps.values()) / 2


def _grows_in_backward(seen: Seen) -> bool:
    slowdown = seen.loss.slowdown
    return slowdown is not None and slowdown.is_steady and slowdown.phase is Phase.BACKWARD


RAISE_CPU_LIMIT = Remedy(
    "Raise the pod's CPU limit, or remove it and keep the request.", lambda seen: seen.is_throttled
)
OWN_WORK = (
    Remedy("Save or log less often, or in the background.", *_part(Activity.WRITING)),
    Remedy(
        "Do this work less often or in the background, or divide it among the workers.",
        lambda seen: seen.loss.gaps and seen.line,
    ),
)
TABLE: dict[FindingCause | Kind, tuple[Remedy, ...]] = {
    Kind.HELD_CLOCK: (
        Remedy("Check the GPU's cooling and power limit with nvidia-smi -q.", lambda seen: seen.facts.gpu_limits),
    ),
    FindingCause.COMPUTE: (
        RAISE_CPU_LIMIT,
        Remedy("Check what else runs on the node, or move the worker.", _waits_for_cpu),
        Remedy(
            "The extra time is in this call, and not in torch's operators. Check what it waits for or works on.",
            lambda seen: seen.loss.gaps and seen.line and seen.mostly(Activity.MODEL_CALL),
        ),
        Remedy(
            "Either its hardware is slower, or its code or data need more work. To tell which, move the worker.",
            lambda seen: seen.loss.gaps,
        ),
        Remedy("Look for a tensor that carries a step's graph into the next, and detach it.", _grows_in_backward),
    ),
    FindingCause.SEND: (
        RAISE_CPU_LIMIT,
        Remedy("Check the node's network link, and what else uses it.", lambda seen: seen.loss.gaps),
    ),
    FindingCause.SERVER: (
        Remedy(
            "Give the servers more CPUs, or raise parameterServer.replicas.",
            lambda seen: seen.facts.slowest_server is not None,
        ),
    ),
    FindingCause.UNEVEN_STAGES: (
        Remedy(
            "Move layers from this stage to the others, unless its hardware is slower.", lambda seen: seen.loss.gaps
        ),
    ),
    FindingCause.DATA: (
        RAISE_CPU_LIMIT,
        Remedy(
            "The loader's processes start again and again. Create the DataLoader once, before the loop.",
            lambda seen: seen.mostly(Activity.STARTING_LOADER) and seen.facts.script.has_persistent_loader,
        ),
        Remedy(
            "The loader's processes start again in each epoch. Set the DataLoader's persistent_workers=True.",
            *_part(Activity.STARTING_LOADER),
        ),
        Remedy(
            "Set the DataLoader's num_workers={0.loaders} and persistent_workers=True, so that it loads during the "
            "step.",
            _loaders_help(Activity.FETCHING),
            lambda seen: seen.loading_gain,
        ),
        Remedy(
            "Raise the DataLoader's num_workers to {0.loaders}.",
            _loaders_help(Activity.AWAITING_LOADER),
            lambda seen: seen.loading_gain,
        ),
    ),
    FindingCause.GARBAGE_COLLECTION: (
        Remedy(
            "Remove this call of gc.collect(), or make it rarely and in the same step on all workers.",
            lambda seen: seen.line and seen.line.call == "gc.collect",
        ),
        Remedy(
            "Call gc.disable(), and gc.collect() in the same step on all workers, such as every hundredth.",
            lambda seen: seen.facts.is_observed,
        ),
        Remedy(
            "Raise workers.collectGarbageEverySteps, or keep fewer Python objects.",
            lambda seen: seen.facts.script.collects_together,
        ),
        Remedy("Make all workers collect together and rarely, with workers.collectGarbageEverySteps.", _is_timed),
    ),
    FindingCause.UNEVEN_BATCHES: (
        Remedy(
            "Check that the lengths given to paceline.shard() match the work, or split the longest samples.",
            lambda seen: seen.facts.script.balances_lengths,
        ),
        Remedy(
            "Give the workers equal work in each step with paceline.shard(loader, lengths=...).",
            lambda seen: seen.facts.script.shards_data,
        ),
        Remedy("Give the workers equal work in each step, as with a sampler that groups samples by length.", _is_timed),
    ),
    FindingCause.COMMUNICATION: (
        Remedy(
            "Set parameterServer.reduceInPod, so that the {0.facts.script.pod_senders} workers of a pod push one "
            "gradient.",
            lambda seen: seen.facts.script.pod_senders > 1 and not seen.loss.slowdown,
            lambda seen: seen.cost * (1 - 1 / seen.facts.script.pod_senders),
        ),
        Remedy(
            "Do twice the work per exchange, with larger batches or more accumulation steps.",
            lambda seen: _is_timed(seen) and not (seen.facts.blind_spot or seen.loss.slowdown),
            lambda seen: seen.cost / 2,
        ),
    ),
    Kind.NEEDLESS_EXCHANGES: (
        Remedy(
            "Run all but the last forward and backward pass of a step inside paceline.no_sync().",
            lambda seen: seen.facts.script.exchanges > 1 and seen.facts.script.is_distributed,
        ),
        Remedy(
            "Run all but the last forward and backward pass of a step inside the DDP model's no_sync().",
            lambda seen: seen.facts.script.exchanges > 1,
        ),
    ),
    FindingCause.SCRIPT: (
        Remedy(
            "Replace this Python code with a few operations on whole tensors, or compute its result once.",
            lambda seen: seen.line and seen.line.activity is Activity.PYTHON_LOOP and seen.mostly(Activity.PYTHON_LOOP),
            lambda seen: seen.cost * seen.share(Activity.PYTHON_LOOP),
        ),
        *OWN_WORK,
    ),
    FindingCause.BETWEEN_STEPS: (
        Remedy("Evaluate less often, or on fewer samples.", *_part(Activity.EVALUATING)),
        *OWN_WORK,
    ),
    Kind.ANOMALY_DETECTION: (
        Remedy(
            "Turn off torch.autograd.set_detect_anomaly, or your framework's detect_anomaly, unless you are debugging.",
            lambda seen: seen.share(Activity.ANOMALY_DETECTION),
        ),
    ),
    Kind.COMPILING: (
        Remedy(
            "Run with TORCH_LOGS=recompiles to see why. If inputs change, pad shapes and pass numbers as tensors.",
            lambda seen: seen.share(Activity.COMPILING),
        ),
    ),
    Kind.TOO_FEW_CPUS: (
        Remedy(
            "Lower each worker's threads to {0.threads}, in torch.set_num_threads() or OMP_NUM_THREADS.",
            lambda seen: seen.facts.cpu.threads > seen.threads,
        ),
        Remedy(
            "Run fewer workers or servers on this machine, or give them more CPUs.",
            lambda seen: seen.facts.cpu.processes > seen.facts.cpu.available,
        ),
    ),
}


def advice(seen: Seen) -> tuple[str, float | None]:
    """Return the advice and the share of the step time that it can save, or "" and None."""
    remedy = next((each for each in TABLE.get(seen.subject, ()) if each.holds(seen)), None)
    if remedy is None:
        return "", None
    gain = remedy.gain(seen) if remedy.gain else seen.cost
    stated = f" This can save about {gain:.0%}." if gain < MUCH_LESS * seen.cost else ""
    return remedy.text.format(seen) + stated, gain
