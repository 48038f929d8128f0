"""Paceline's assumptions about torch's internals, and what happens if one of them is missing."""

import subprocess
import sys
from datetime import timedelta
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from paceline.base._torch import (
    autograd,
    compat,
    ddp,
    introspection,
    module_hooks,
    optimizer_hooks,
    process_groups,
    recorded_groups,
    tensors,
)
from paceline.diagnosis._torch import collective_calls, collective_waits, flight_recorder, known_frames, thread_stacks
from paceline.training._torch import grad_scaler
from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline_core import versions
from paceline_core.errors import UsageError
from tests.support import private_names


@pytest.fixture
def without_private_apis(monkeypatch):
    monkeypatch.setattr(compat, "find", lambda name: None)
    compat.warn_missing.cache_clear()


def an_optimizer(kind=torch.optim.SGD):
    weight = torch.nn.Parameter(torch.ones(2))
    return weight, kind([weight], lr=0.5)


def test_this_torch_has_the_private_apis():
    names = private_names.of_package()
    assert {process_groups.GROUP_COUNT, flight_recorder.DUMP, *known_frames.ALL} < {*names}
    may_lack = set() if dist.is_nccl_available() else {flight_recorder.NCCL_DUMP, process_groups.NCCL2}
    may_lack.add(module_hooks.OLD_SKIP_CODE)  # tests/old_versions needs it.
    if not dist.is_xccl_available():
        may_lack.add(flight_recorder.XCCL_DUMP)
    if versions.release(torch.__version__) < versions.release(versions.KNOWN_GOOD["torch"][1]):
        may_lack |= {process_groups.SET_TIMEOUT, process_groups.NCCL2, *collective_waits.NEWER_WAITS}
        may_lack |= {recorded_groups.HOOK, flight_recorder.XCCL_DUMP}
    assert [name for name in names if name not in may_lack and compat.find(name) is None] == []


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ('compat.optional("torch:_a", "torch: a loss")', {"torch:_a"}),
        ('A = "torch.a"\ndef f(): compat.find(f"{A}:_b")', {"torch.a:_b"}),
        ('A = [f"torch:_a.b{name}" for name in "12"]', {"torch:_a.b1", "torch:_a.b2"}),
        (
            'from paceline.base._torch.process_groups import C10D\ncompat.find(f"{C10D}:_a")',
            {f"{process_groups.C10D}:_a"},
        ),
        (
            "import torch.distributed as dist\ndef f(): dist.a._b(torch.c, torch.__version__)",
            {"torch.distributed.a._b"},
        ),
        ('getattr(sys.modules["torch.a"], "_b", None), torch._c', {"torch.a:_b", "torch._c"}),
        ("def f():\n    from torch.a import _b", {"torch.a._b"}),
    ],
)
def test_names_are_collected_from_the_source(source, names):
    assert private_names.of_source(source) == names


def test_groups_on_a_device_are_counted_and_hooked(monkeypatch):
    monkeypatch.setattr(collective_waits, "ON_DEVICE", ("gloo",))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        group = dist.new_group([0])
        calls = []
        monkeypatch.setattr(collective_calls.observers(), "begin", lambda: not calls.append("begin"))
        monkeypatch.setattr(collective_calls.observers(), "end", lambda: calls.append("end"))
        before = flight_recorder.read().issued
        dist.all_reduce(torch.ones(1), group=group)
        dist.all_reduce(torch.ones(1), group=group, async_op=True).wait()
        after = flight_recorder.read().issued
        assert sorted(after[key] - before[key] for key in after) == [0, 2]
        assert calls == ["begin", "end"]
    finally:
        dist.destroy_process_group()


def test_unregistered_group_is_recorded_if_this_torch_has_the_hook():
    store = dist.HashStore()
    timeout = timedelta(seconds=30)
    backend = process_groups.unregistered_group(store, 0, 1, timeout, timeout)
    group = recorded_groups.record(backend, "gloo", "ring", store, [3], torch.device("cpu"))
    try:
        group.allreduce([torch.ones(5)]).wait()
        traffic = flight_recorder.read()
    finally:
        recorded_groups.stop()
    expected = [("ring/3", 1, "all_reduce of 5 Float values")] if compat.find(recorded_groups.HOOK) else []
    assert [tuple(each) for each in (traffic.recent if traffic else ())] == expected
    assert (group.name(), flight_recorder.read()) == ("gloo", None)


@pytest.mark.parametrize(
    ("config", "recorder"),
    [("cuda:nccl", "nccl2"), ("cpu:gloo,cuda:nccl-lazy", "nccl-lazy"), ("cpu:mpi", "mpi"), ("xpu:xccl", "xccl")],
)
def test_recorder_of_each_groups_backend_is_read(monkeypatch, config, recorder):
    entry = {"process_group": ["0"], "collective_seq_id": 7, "profiling_name": f"{recorder}:barrier", "is_p2p": False}

    def dump(name, arguments, is_expected):
        asked = ("xccl",) if name == flight_recorder.XCCL_DUMP else arguments[2:]
        return [entry | {"state": "completed"}] if asked == (recorder,) else []

    group = SimpleNamespace(group_name="0", _get_sequence_number_for_group=lambda: 7)
    monkeypatch.setattr(flight_recorder, "_groups", lambda: [(group, 0, config)])
    monkeypatch.setattr(flight_recorder, "_dump", dump)
    assert [tuple(each) for each in flight_recorder.read().recent] == [("0/0", 7, "barrier")]


def test_collective_count_and_ddp_join_are_observable():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        before = collective_waits.operation_count()
        dist.all_reduce(torch.ones(1), group=dist.new_group([0]))
        assert collective_waits.operation_count() > before
        wrapper = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        assert not ddp.allows_uneven_inputs(wrapper)
        with wrapper.join():
            assert ddp.allows_uneven_inputs(wrapper)
    finally:
        dist.destroy_process_group()


def test_missing_api_or_module_returns_none():
    assert compat.find("torch._C:_no_such_function") is None
    assert compat.find("torch._no_such_module:function") is None


def test_in_place_operations_increment_the_version():
    tensor = torch.zeros(2)
    with torch.inference_mode():
        untracked = torch.zeros(2)
    tensor.add_(1)
    assert tensors.versions([tensor, None, untracked]) == [1, 0, 0]


@pytest.mark.parametrize("fused", [True, False])
def test_list_operations_agree_with_their_fallbacks(fused, request):
    if not fused:
        request.getfixturevalue("without_private_apis")
    targets = [torch.zeros(2), torch.zeros(1)]
    tensors.copy_each(targets, [torch.tensor([3.0, 4.0]), torch.ones(1)])
    tensors.multiply_each(targets, 2)
    assert [norm.item() for norm in tensors.norm_each(targets, torch.float64)] == [10, 2]


def test_module_tables_reflect_later_changes():
    module = torch.nn.BatchNorm1d(2)
    module.register_buffer("scratch", torch.zeros(1), persistent=False)
    table = tensors.buffer_table(module)
    module.running_mean = torch.ones(2)
    assert table["running_mean"] is module.running_mean
    assert tensors.table_of(module, "weight")["weight"] is module.weight
    assert tensors.transient_buffers(torch.nn.Sequential(module)) == {"0.scratch"}
    assert tensors.uncompiled(torch.compile(module, backend="eager")) is module


@pytest.mark.parametrize("partial", [False, True])
def test_after_backward_callback_detects_a_partial_pass(partial):
    weight = torch.ones(2, requires_grad=True)
    inputs = torch.ones(2, requires_grad=True)
    loss = (weight * inputs).sum()
    seen = []

    def started(_):
        root = autograd.current_node()
        autograd.after_backward(lambda: seen.append((autograd.current_node(), autograd.is_partial_backward(root))))

    loss.grad_fn.register_prehook(started)
    if partial:
        torch.autograd.grad(loss, inputs)
    else:
        loss.backward()
    assert seen == [(None, partial)]


def test_step_hooks_run_once_if_a_step_calls_its_base_class():
    class Subclass(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    an_optimizer()  # torch wraps a class's step() when the class is first instantiated.
    _, optimizer = an_optimizer(Subclass)
    events = []
    optimizer_hooks.on_step(optimizer, lambda *_: events.append("before"), lambda *_: events.append("after"))
    optimizer.step()
    assert events == ["before", "after"]


def test_scheduler_accepts_a_skipped_step():
    weight, optimizer = an_optimizer()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    weight.grad = torch.ones(2)
    with optimizer_hooks.skipping_steps(optimizer, lambda: None):
        optimizer.step()
        scheduler.step()  # It would warn about the order of calls, and warnings are errors here.
    assert weight.tolist() == [1, 1]
    optimizer.step()
    assert weight.tolist() != [1, 1]


def test_grad_scaler_shares_scale_and_sees_remote_overflow():
    weight, optimizer = an_optimizer()
    seen = []

    class Remote:
        def step(self):
            seen.append((grad_scaler.start_scaling(optimizer)()._asdict(), grad_scaler.current_scale(optimizer)))
            grad_scaler.report_overflow(optimizer)

    optimizer_hooks.distribute_optimizer(optimizer, Remote())
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    scaler.scale(weight.sum()).backward()
    scaler.step(optimizer)
    scaler.update()
    assert seen == [({"found_inf": False, "unscale": 1 / 8}, 8.0)]
    assert scaler.get_scale() == 4.0


def test_copy_loader_overrides_attributes():
    loader = DataLoader(range(4), batch_size=2)
    assert [batch.tolist() for batch in introspection.copy_loader(loader, batch_sampler=[[3]])] == [[3]]
    assert len(loader) == 2


def test_iterator_held_by_itertools_cycle_is_detected():
    iterator = (number for number in range(2))
    assert not introspection.is_held_by_cycle(iterator)
    endless = cycle(iterator)
    assert introspection.is_held_by_cycle(iterator)
    assert next(endless) == 0


def test_default_group_can_be_initialized_again(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    default = process_groups.DefaultGroup()
    for _ in range(2):
        default.initialize("gloo", dist.HashStore(), 0, 1, timedelta(seconds=30), torch.device("cpu"))
        try:
            assert (process_groups.group_count(), process_groups.default_group_was_used()) == (1, False)
            dist.all_reduce(torch.ones(1))
            assert process_groups.default_group_was_used()
        finally:
            dist.destroy_process_group()


def test_private_gloo_group_works_without_a_default_group():
    timeout = timedelta(seconds=30)
    group = process_groups.gloo_group(dist.HashStore(), 0, 1, "127.0.0.1", timeout, timeout)
    total = torch.full((1,), 3.0)
    group.allreduce([total]).wait()
    assert total.item() == 3
    assert not dist.is_initialized()


BINDS_NCCL = """
import contextlib, datetime, os, torch, torch.distributed as dist
from paceline.base._torch import process_groups, recorded_groups
options = dist.ProcessGroupNCCL.Options()
options.enable_reconfigure = True  # Such a group can be created without a driver.
dist.ProcessGroupNCCL.Options = lambda: options
torch.cuda.device = contextlib.nullcontext
timeout = datetime.timedelta(seconds=30)
group = process_groups.accelerator_group("nccl", dist.HashStore(), 1, 4, timeout, torch.device("cuda", 2))
recorded_groups.record(group, "nccl", "ring", dist.HashStore(), range(4), torch.device("cuda", 2))
print(group.bound_device_id, flush=True)
os._exit(0)  # The group's destructor needs the driver.
"""


@pytest.mark.skipif(compat.find(process_groups.NCCL2) is None, reason="machine: this NCCL backend binds no device")
def test_unregistered_nccl_group_is_bound_to_the_given_gpu():
    done = subprocess.run([sys.executable, "-c", BINDS_NCCL], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["cuda:2"], done.stderr


@pytest.mark.usefixtures("without_private_apis")
def test_missing_apis_disable_features_with_one_warning_each(caplog):
    tensor = torch.zeros(2)
    watcher = TensorWatcher(lambda: [tensor])
    tensor.add_(1)
    assert watcher.has_changed()
    assert not process_groups.can_rebuild()
    assert not autograd.can_time_backward()
    for consequence in ("detected only by sampling", "restarts the whole training", "waits in DDP are not measured"):
        assert caplog.text.count(consequence) == 1


@pytest.mark.usefixtures("without_private_apis")
def test_all_reduce_is_rejected_without_queue_callback():
    with pytest.raises(UsageError, match=r"has no .*queue_callback, which all-reduce needs"):
        autograd.after_backward(lambda: None)


@pytest.mark.slow
@pytest.mark.real_start
def test_worker_starts_without_the_compiler_api():
    script = """
import torch
del torch._C._dynamo.eval_frame.set_code_exec_strategy
import paceline.training.worker.training
from paceline.base._torch.module_hooks import observe
model = torch.nn.Linear(1, 1)
observe(model, lambda *_: print("before"), lambda *_: print("after"))
model(torch.ones(1))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["before", "after"]
    assert "has no torch._C._dynamo.eval_frame.set_code_exec_strategy" in done.stderr


def test_modules_that_block_on_collectives_exist():
    root = Path(torch.__file__).parents[1]
    assert all((root / name).is_file() for name in thread_stacks.COLLECTIVES)
    assert thread_stacks.is_collective(dist.distributed_c10d.__file__)
    assert not any(map(collective_waits.is_on_device, collective_waits.groups()))
