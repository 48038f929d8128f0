"""Paceline's threads do not invalidate a graph capture."""

import ctypes

import pytest
import torch

from paceline._torch import device

CAPTURES = """
import contextlib, os, torch
from concurrent.futures import ThreadPoolExecutor
from torch_sim import graphs
from paceline.backends.parameter_server.client.shard_connection import _wait_for
from paceline.doctor import findings, torch_trials
from paceline.telemetry.worker.device_timeline import DeviceTimeline
from paceline.telemetry.worker.reporter import Reporter
from paceline_core.launch import Launch
from tests.support.runs import eventually

timeline = DeviceTimeline(torch.device("sim"))
stamp = timeline.stamp()
timeline.add_wait(stamp, stamp)
uses = {"progress": timeline.is_waiting, "push": lambda: _wait_for([stamp.event]), "script": stamp.event.query}
with ThreadPoolExecutor(1) as thread:
    for name, use in uses.items():
        with contextlib.suppress(RuntimeError), torch.sim.graph(graph := torch.sim.SIMGraph()):
            thread.submit(use).result()
        print(name, "invalidates:", bool(graph.invalidated_by))

# The steps before the doctor's capture are reported during it.
take, capture = Reporter.take, torch.sim.graph
Reporter.take = lambda self, everything=False: take(self, everything) if everything or graphs._captures else ([], {})
@contextlib.contextmanager
def until_reported(graph):
    with capture(graph):
        yield
        eventually(lambda: "control" in graphs.permitted or graph.invalidated_by)
torch.sim.graph = until_reported
torch_trials.CAPTURE_SECONDS = 0
print("doctor:", torch_trials.run(findings.CAPTURE, Launch.from_environment(os.environ)).result)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("on_device")
def test_only_the_scripts_own_thread_invalidates_a_capture_on_a_device(run, pytestconfig):
    script = f"import sys; sys.path.append({str(pytestconfig.rootpath)!r}){CAPTURES}"
    outcome = run(script, strategy="AllReduce", workers=1)
    assert outcome.code == 0, outcome.output
    for line in ("progress invalidates: False", "push invalidates: False", "script invalidates: True", "doctor: ok"):
        assert line in outcome.output


@pytest.mark.parametrize(("is_initialized", "status", "requested"), [(True, 0, [2, 1]), (True, 4, [2]), (False, 0, [])])
def test_capture_mode_is_restored_only_if_it_was_relaxed(monkeypatch, is_initialized, status, requested):
    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_int))
    def exchange(mode):
        modes.append(mode[0])
        mode[0] = 1
        return status

    modes = []
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: is_initialized)
    monkeypatch.setattr(device, "_driver_function", {"cuThreadExchangeStreamCaptureMode": exchange}.get)
    with pytest.raises(KeyError), device.beside_captures():
        raise KeyError
    assert modes == requested


def test_missing_driver_or_function_is_no_error():
    assert device._driver_function("cuNoSuchFunction") is None
