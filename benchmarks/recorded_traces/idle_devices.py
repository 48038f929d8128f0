"""Kineto's and HTA's profiler traces of one rank each, with GPUs that are idle for a part of each step.

* A step runs from one optimizer's end to the next, so the first is lost. The others are repeated to make 40.
* An event completes when it is recorded, or when the work launched before it on the compute stream ends.
* A sample, at a random moment, sees whether that stream has queued work. Its stack is that of the running or next
  operator; HTA's traces have none. Loops, garbage collection and DDP's waits for buffers are left out.
* The recorded idle time is that without a kernel or a copy on any stream. Profiling itself inflates it.
"""

import gzip
import json
import random
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import accumulate, cycle, islice, pairwise
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import sentinel

from benchmarks.recorded_traces.stragglers import covered
from paceline.diagnosis._torch.code_sites import Owner, Site
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.sample_totals import SampleTotals
from paceline.diagnosis.probe.stack_sampler import MEAN_SECONDS, Sample
from paceline.diagnosis.records.reported_step import BETWEEN, ReportedStep
from paceline_core.diagnosis.analysis import Analysis
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.samples import MAX_ENTRIES

SOURCES = {"pytorch/kineto": "041e7ce9", "facebookresearch/HolisticTraceAnalysis": "f4d0062"}
TRACES = (
    "kineto/tb_plugin/samples/resnet50_num_workers_0/worker0.1623143089861.pt.trace.json.gz",
    "kineto/tb_plugin/samples/resnet50_num_workers_0/worker0.1623143566756.pt.trace.json.gz",
    "kineto/tb_plugin/samples/resnet50_num_workers_4/worker0.1623212756351.pt.trace.json.gz",
    "kineto/tb_plugin/samples/resnet50_num_workers_4/worker0.1623213129365.pt.trace.json.gz",
    "HolisticTraceAnalysis/tests/data/nccl_parser_config/nccl_data.json.gz",
    "HolisticTraceAnalysis/tests/data/ns_resolution_trace/rank-0.Apr_03_18_51_38.1102.pt.trace.json.gz",
)
STEPS = 40
# The traces name a method without its class.
CLASSES = {"_call_impl": "Module.", "_try_get_data": "_MultiProcessingDataLoaderIter.", "fetch": "_MapDatasetFetcher."}


class Event(NamedTuple):
    """One event of a trace, with times in seconds."""

    start: float
    end: float
    category: str
    name: str
    thread: int | str
    details: dict[str, Any]


class Recording:
    """One trace, read as the hooks would have seen its run."""

    def __init__(self, path: Path) -> None:
        events = _read(path)
        self._host = [each for each in events if each.category in ("operator", "cpu_op", "user_annotation")]
        self._device = [each for each in events if each.category in ("kernel", "memcpy", "memset")]
        calls = {each.details["correlation"]: each.start for each in events if each.category in ("runtime", "driver")}
        stream = Counter(each.details["stream"] for each in self._device).most_common(1)[0][0]
        own = [each for each in self._device if each.details["stream"] == stream]
        self._queue = sorted((calls.get(each.details["correlation"], 0.0), each.end) for each in own)
        self._done = [0.0, *accumulate((end for _, end in self._queue), max)]
        updates = [each for each in self._host if each.name.startswith("Optimizer.step")]
        self._operators: list[Event] = []  # The outermost ones of the training thread.
        for each in self._host:
            is_outermost = not self._operators or each.end > self._operators[-1].end
            if is_outermost and each.thread == updates[0].thread and each.name.startswith("aten::"):
                self._operators.append(each)
        self.steps = [self._step(before.end, update.end) for before, update in pairwise(updates)]

    def reached(self, moment: float) -> float:
        """Return when the stream finishes the work that was queued before this moment."""
        return max(moment, self._done[bisect_right(self._queue, (moment,))])

    def idle_share(self) -> float:
        """Return the share of the steps in which the GPU ran nothing."""
        start = self.reached(self.steps[0].marks[0][1])
        end = self.reached(self.steps[-1].end)
        return 1 - covered((max(start, each.start), min(end, each.end)) for each in self._device) / (end - start)

    def samples(self, step: Step, rng: random.Random) -> Iterator[Sample]:
        """Yield samples at random moments of a step."""
        moment = step.marks[0][1]
        while (moment := moment + rng.expovariate(1 / MEAN_SECONDS)) < step.end:
            phase = next(phase for phase, start in reversed(step.marks) if start <= moment)
            index = bisect_right(self._operators, moment, hi=len(self._operators) - 1, key=lambda each: each.end)
            operator = self._operators[index]
            stack = tuple(_site(text) for text in reversed(operator.details.get("Call stack", "").split(";")) if text)
            ran_python = phase != "backward" and not operator.start <= moment < operator.end
            is_idle = self.reached(moment) == moment
            yield Sample(moment, moment, MEAN_SECONDS, stack, phase, ran_python, is_device_idle=is_idle)

    def _step(self, start: float, end: float) -> Step:
        """Return the host's marks. All the traces are of convolutional networks that end in a linear layer."""
        events = [each for each in self._host if start <= each.start < end]

        def named(text: str) -> list[Event]:
            return [each for each in events if text in each.name]

        marks = [("other", start)]
        for each in named("enumerate(DataLoader)"):
            marks += [("data", each.start), ("other", each.end)]
        backward = named("AddmmBackward")[0]
        marks += [("forward", named("aten::conv2d")[0].start), ("backward", backward.start)]
        done = named("AccumulateGrad")[-1].end
        if named("DistributedDataParallel.forward"):
            marks.append(("wait", done))
            done = max(each.end for each in events if each.thread == backward.thread)
        return Step([*marks, ("other", done), ("apply", named("Optimizer.step")[0].start)], end, sentinel.device)


def rows(folder: Path) -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| trace | recorded steps | GPU idle, recorded | waits for the host, in the account | findings |"
    yield "|---|---|---|---|---|"
    for path in map(folder.joinpath, TRACES):
        recording = Recording(path)
        analysis = _replay(recording)
        shares = f"{recording.idle_share():.0%} | {analysis.account().device_idle:.0%}"
        found = " / ".join(f"{each.cause} {each.cost:.1%}: {each.evidence}" for each in analysis.overall_findings())
        yield f"| {path.parent.name} | {len(recording.steps)} | {shares} | {found or 'none'} |"


def _replay(recording: Recording) -> Analysis:
    rng = random.Random(0)
    analysis = Analysis([WorkerFacts(is_observed=True)])
    totals = SampleTotals(MAX_ENTRIES)
    for number, queued in enumerate(islice(cycle(recording.steps), STEPS)):
        ran = Step([(phase, recording.reached(at)) for phase, at in queued.marks], recording.reached(queued.end))
        between = sum(end - start for phase, start, end in ran.intervals() if phase == BETWEEN)
        work = ReportedStep(number, number, 0.0, 0.0, ran.wall, ran.phases(), 0, True, "", between=between).work()
        analysis.add(number, {0: work})
        totals.add(queued, work, list(recording.samples(queued, rng)), [], {})
        analysis.samples[0].add(totals.take())
    return analysis


def _read(path: Path) -> list[Event]:
    spans = [each for each in json.loads(gzip.decompress(path.read_bytes()))["traceEvents"] if each.get("ph") == "X"]
    spans.sort(key=lambda each: (each["ts"], -each["dur"]))
    events = []
    for each in spans:
        start = (each["ts"] - spans[0]["ts"]) / 1e6
        category = each["cat"].lower().removeprefix("cuda_").replace("gpu_mem", "mem")
        end = start + each["dur"] / 1e6
        events.append(Event(start, end, category, each["name"], each["tid"], each.get("args", {})))
    return events


@cache
def _site(text: str) -> Site:
    path, line, function = re.findall(r"(.*)\((\d+)\): (.*)", text)[0]
    file = path.rpartition("-packages/")[2]
    owner = Owner.TORCH if file.startswith("torch/") else Owner.LIBRARY if "/" in path else Owner.USER
    module = file.removesuffix(".py").replace("/", ".")
    return Site(owner, module, file, int(line), CLASSES.get(function, "") + function, uses_torch=True)
