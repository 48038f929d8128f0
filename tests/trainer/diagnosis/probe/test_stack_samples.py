"""From real stacks to lines and activities. The samples are taken at chosen moments, so no test depends on timing."""

import io
import random
import sys
import threading
import time
import zlib
from dataclasses import replace
from itertools import takewhile
from types import SimpleNamespace

import msgspec
import pytest
import torch

from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis._torch.code_sites import StackReader
from paceline.diagnosis.observe import step_profiler
from paceline.diagnosis.probe import stack_rules, stack_sampler
from paceline.diagnosis.probe.loader_samples import LoaderSamples
from paceline.diagnosis.probe.phase_clock import PhaseClock, Step
from paceline.diagnosis.probe.sample_totals import SampleTotals
from paceline.diagnosis.probe.stack_sampler import Sample, StackSampler
from paceline.diagnosis.probe.timed_loaders import TimedLoaders
from paceline.diagnosis.records.reported_samples import NAME_LENGTH, ReportedSamples
from paceline.training.control.collectives.store_client import StoreClient
from paceline_core.diagnosis.findings import SourceLocation
from paceline_core.diagnosis.measurements import Phase, Work
from paceline_core.diagnosis.samples import Activity, CodeLine, Samples, Stack, StepPart
from paceline_core.lifecycle.launch import Role
from tests.support import inprocess
from tests.support.runs import eventually

X = torch.ones(2, 2)
STEP = Step([("other", 0.0), ("forward", 1.0)], end=2.0)


def stack_in(native, function):
    """Run a function in a thread, and return its stack when it calls the native function with this name."""
    stacks = []

    def on_event(frame, event, called):
        if event == "c_call" and called.__name__ == native and not stacks:
            reader = StackReader(threading.get_ident())
            stacks.append(tuple(takewhile(lambda site: site.function != "stack_in.on_event", reader.read())))

    def run():
        sys.setprofile(on_event)
        function()

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    return stacks[0]


def test_wait_for_an_event_is_recognized_without_a_frame_of_torch(monkeypatch):
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: SimpleNamespace(wait_event=time.sleep))
    stack = stack_in("sleep", lambda: torch.cuda.current_stream().wait_event(0))
    assert stack_rules.wait_in(stack) is Activity.STREAM


class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0)
        for row in x:
            row.sum()
        return super().forward(x)


class Wrapper(torch.nn.DataParallel):
    """A wrapper that calls a whole training step, as DDP does under Lightning."""

    def __init__(self):
        torch.nn.Module.__init__(self)
        self.device_ids = []

    def module(self):
        zlib.crc32(b"")


MODEL = Model(2, 2)


def train():
    for _ in range(1):
        MODEL(X).softmax(0).mean().backward()
        torch.nn.utils.clip_grad_norm_(MODEL.parameters(), 1)
        torch.matmul(X, X).mean().item()
        zlib.compress(b"")
        min(X[0])
        torch.save(X, io.BytesIO())


def clear_gradients():
    MODEL(X).sum().backward()
    torch.optim.SGD(MODEL.parameters()).zero_grad(set_to_none=False)


def validate():
    MODEL(X)


def debug():
    with torch.autograd.set_detect_anomaly(True):
        MODEL(X)


@pytest.mark.parametrize(
    ("native", "function", "activity", "owner", "call"),
    [
        ("linear", train, "operator", "Model.forward", "torch.Linear.forward"),
        ("sleep", train, "model_call", "Model.forward", "time.sleep"),
        ("softmax", train, "operator", "train", ""),
        ("matmul", train, "operator", "train", ""),
        ("item", train, "operator", "train", ""),
        ("run_backward", train, "operator", "train", "torch.Tensor.backward"),
        ("zero_", clear_gradients, "operator", "clear_gradients", "torch.Optimizer.zero_grad"),
        ("compress", train, "script", "train", "zlib.compress"),
        ("unbind", train, "python_loop", "Model.forward", "torch.Tensor.__iter__"),
        ("min", train, "python_loop", "train", "min"),
        ("dump", train, "writing", "train", "torch.save"),
        ("crc32", Wrapper(), "script", "Wrapper.module", "zlib.crc32"),
        ("linear", validate, "operator", "Model.forward", "torch.Linear.forward"),
        ("reverse", debug, "anomaly_detection", "Model.forward", "torch.Linear.forward"),
    ],
)
def test_stack_names_the_users_line_and_what_it_does(native, function, activity, owner, call):
    reading = stack_rules.read(stack_in(native, function))
    assert (reading.activity, reading.location.function, reading.call) == (activity, owner, call)
    assert reading.location.file.endswith("test_stack_samples.py")


@pytest.mark.parametrize(
    ("native", "in_python", "activity"),
    [
        ("sum", 1, "operator"),
        ("sum", 2, "python_loop"),
        ("matmul", 4, "operator"),  # The training loop itself is no loop over tiny operators.
        ("matmul", 9, "python_loop"),
        ("run_backward", 9, "operator"),
    ],
)
def test_busy_interpreter_tells_tiny_operators_from_large_ones(native, in_python, activity):
    totals = SampleTotals(100)
    totals.add(STEP, Work(2), [Sample(1.5, 1.5, 1, stack_in("run_backward", train), "backward")], (), {})
    totals.take()
    stack = stack_in(native, train)
    totals.add(STEP, Work(2), [Sample(1.5, 1.5, 1, stack, "forward", n < in_python) for n in range(10)], (), {})
    assert [(line.part, line.activity) for line in totals.take().lines] == [("step", activity)]


def test_samples_get_the_part_of_the_step_in_which_they_were_due():
    stack = stack_in("compress", train)
    moments = [(0.1, "data"), (0.5, "other"), (1.2, "forward"), (1.5, "other"), (1.9, "wait")]
    totals = SampleTotals(100)
    totals.add(STEP, Work(2), [Sample(due, due, 1, stack, phase) for due, phase in moments], [(1.1, 1.3)], {})
    assert [line.part for line in totals.take().lines] == ["data", "between", "collection", "step", "wait"]


def test_samples_follow_phases_that_are_marked_afterwards():
    marks = [("forward", 0), ("backward", 1), ("other", 2), ("encode", 3), ("wait", 4), ("apply", 5)]
    moments = [(1.5, "backward"), (2.5, "backward"), (3.5, "encode"), (4.5, "encode"), (5.5, "encode")]
    totals = SampleTotals(100)
    totals.add(Step(marks, 6), Work(6), [Sample(at, at, 1, (), phase) for at, phase in moments], (), {})
    phases = [Phase.BACKWARD, Phase.FORWARD, Phase.LINK, Phase.WAIT, Phase.UPDATE]
    assert [stack.phase for stack in totals.take().stacks] == phases


def test_single_sample_is_not_scaled_up_to_a_whole_phase():
    stray = Stack(("rare",), Phase.WAIT)
    divided = Samples(1, 100, {}, {stray: 0.25}, {Phase.WAIT: 100}).divided_stacks()
    assert divided == {stray: 1, Stack((), Phase.WAIT): 99}


@pytest.mark.parametrize(("request_name", "wait"), [("gather", "collective"), ("differs_from", None)])
def test_only_a_gather_in_the_store_is_a_collective(request_name, wait, monkeypatch):
    client = StoreClient(inprocess.launch(Role.WORKER))
    monkeypatch.setattr(client, "_ask", lambda _: zlib.crc32(b""))
    stack = stack_in("crc32", lambda: getattr(client, request_name)("name", "value"))
    assert stack_rules.read(stack).wait == wait


def test_scheduler_does_not_rename_the_optimizers_step():
    optimizer = torch.optim.SGD([torch.nn.Parameter(X.clone())])
    optimizer.param_groups[0]["params"][0].grad = X
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert stack_rules.read(stack_in("add_", optimizer.step)).call == "torch.Optimizer.step"


def test_start_of_pacelines_profiler_is_not_the_scripts_work(monkeypatch):
    monkeypatch.setattr(step_profiler.torch_profiler, "start", lambda: 1 / zlib.crc32(b""))
    profiler = step_profiler.StepProfiler()
    profiler.answer(f"id={'0' * 32}&steps=1")
    assert stack_rules.read(stack_in("crc32", lambda: profiler.step_ended(1))).activity is Activity.PACELINE


def test_deep_recursion_keeps_its_innermost_line():
    def descend(depth):
        return again(depth - 1) if depth else zlib.crc32(b"")

    def again(depth):
        return descend(depth)

    frames = stack_rules.read(stack_in("crc32", lambda: descend(400))).frames
    assert frames[-1] == "zlib.crc32"
    assert len(set(frames)) == len(frames)


def test_callers_have_the_same_frames_at_any_depth():
    shallow = stack_in("linear", validate)
    deep = (*shallow, *(replace(shallow[-1], function=f"inner_{number}") for number in range(100)))
    frames = stack_rules.read(shallow).frames
    assert stack_rules.read(deep).frames[: len(frames)] == frames


def test_model_without_gradients_belongs_to_the_line_that_calls_it():
    reading = stack_rules.read(stack_in("linear", validate), has_gradients=False)
    assert (reading.activity, reading.location.function) == ("operator", "validate")


def test_python_loop_in_the_model_is_reported_during_evaluation_too():
    stack = stack_in("sum", validate)
    totals = SampleTotals(100)
    samples = [Sample(1.5, 1.5, 1, stack, "forward", ran_python=n < 3, has_gradients=n > 0) for n in range(10)]
    totals.add(STEP, Work(2), samples, (), {})
    assert [line.activity for line in totals.take().lines] == ["operator", "python_loop"]


@pytest.mark.parametrize("read", [lambda thread: StackReader(thread).read(), lambda _: thread_stacks.of_all_threads()])
def test_reading_a_stack_never_keeps_the_scripts_locals_alive(read):
    """torch restores thread-local state when a local is freed. The function returns after each line of the reader."""
    entered, may_return = threading.Semaphore(0), threading.Semaphore(0)
    freed_by, is_done = [], False

    class Guard:
        def __del__(self):
            freed_by.append(threading.get_ident())

    def guarded(guard):
        entered.release()
        may_return.acquire()

    def script():
        while not is_done:
            guarded(Guard())

    def switch(frame, *_):
        if "/paceline/base/_torch/" in frame.f_code.co_filename and len(freed_by) < 200:
            may_return.release()
            entered.acquire()
        return switch

    thread = threading.Thread(target=script, daemon=True)
    thread.start()
    entered.acquire()
    tracer = sys.gettrace()
    sys.settrace(switch)
    try:
        assert read(thread.ident)
    finally:
        sys.settrace(tracer)
        is_done = True
        may_return.release()
        thread.join()
    assert set(freed_by) == {thread.ident}


def test_long_step_keeps_the_shares_of_its_stacks():
    kept = []
    for number in range(20_000):
        kept.append(Sample(number, number, 1.0, (number // 5000,), "other"))
        kept = stack_sampler._resampled(kept, 512) if len(kept) == 1024 else kept
    shares = [sum(sample.seconds for sample in kept if sample.stack == (quarter,)) / 20_000 for quarter in range(4)]
    assert shares == pytest.approx([0.25] * 4, abs=0.03)


def test_sampler_is_bounded_keeps_the_scripts_random_state_and_fails_alone(monkeypatch, caplog):
    monkeypatch.setattr(stack_sampler, "MAX_SAMPLES", 4)
    monkeypatch.setattr(stack_sampler, "MEAN_SECONDS", 0.001)
    stacks = iter(9 * [stack_in("compress", train)])
    monkeypatch.setattr(StackReader, "read", lambda _: next(stacks))
    state = random.getstate()
    sampler = StackSampler(PhaseClock())
    sampler.step_ended(1)
    eventually(lambda: "stacks are no longer sampled" in caplog.text)
    samples = sampler.take(time.perf_counter())
    assert len(samples) < 4
    assert sum(sample.seconds for sample in samples) >= 0.009
    assert random.getstate() == state


class Blocked(torch.utils.data.Dataset):
    def __init__(self, flag):
        self.flag = flag

    def __len__(self):
        return 1

    def __getitem__(self, index):
        while not self.flag.exists():
            time.sleep(0.01)
        return index


@pytest.mark.parametrize("method", ["fork", pytest.param("forkserver", marks=pytest.mark.slow)])
def test_loaders_process_answers_with_its_stack(tmp_path, method):
    loaders = LoaderSamples()
    loaders.watch()
    timed = TimedLoaders(PhaseClock(), loaders)
    batches = iter(torch.utils.data.DataLoader(Blocked(tmp_path / "go"), num_workers=1, multiprocessing_context=method))
    eventually(lambda: any(site.function == "Blocked.__getitem__" for site in loaders.stack()))
    (tmp_path / "go").touch()
    assert (len(list(batches)), timed.training.processes, timed.training.is_persistent) == (1, 1, False)


def test_reported_names_become_short_printable_text():
    name = "\x1b[2J\udc80" * 1000
    sent = Samples(
        1,
        1.0,
        {CodeLine(StepPart.STEP, Activity.SCRIPT, SourceLocation(name, 7, name), name): 1.0},
        {Stack((name,)): 1.0},
    )
    received = msgspec.json.decode(msgspec.json.encode(ReportedSamples.of(sent)), type=ReportedSamples).samples()
    [line], [stack] = received.lines, received.stacks
    for text in (line.location.file, line.location.function, line.call, *stack.frames):
        assert (text.isprintable(), len(text)) == (True, NAME_LENGTH)
