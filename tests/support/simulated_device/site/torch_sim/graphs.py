"""Graph capture in CUDA's global mode. Importing this module adds it to `torch.sim`, and stands in for the driver."""

import threading
from contextlib import contextmanager

import torch

from paceline._torch import device
from torch_sim.timeline import Event

GLOBAL = 0
_thread = threading.local()
_captures = {}  # The graph that each thread is capturing.
permitted = set()  # The names of the threads that have used an event during a capture without harm.


class Graph:
    """A graph that can be replayed once: its operators have already run during the capture."""

    invalidated_by = None

    def replay(self):
        pass


@contextmanager
def capture(graph):
    torch.sim.synchronize()
    _captures[threading.get_ident()] = graph
    try:
        yield
    finally:
        del _captures[threading.get_ident()]
    if graph.invalidated_by:
        raise RuntimeError(f"the capture was invalidated by the thread {graph.invalidated_by}")


def exchange_mode(reference):
    mode = reference._obj
    mode.value, _thread.mode = getattr(_thread, "mode", GLOBAL), mode.value
    return 0


def _unsafe(method):
    def checked(event):
        name = threading.current_thread().name
        for graph in list(_captures.values()):
            if getattr(_thread, "mode", GLOBAL) == GLOBAL:
                graph.invalidated_by = name
                raise RuntimeError("operation not permitted when stream is capturing")
            permitted.add(name)
        return method(event)

    return checked


Event.query = _unsafe(Event.query)
Event.synchronize = _unsafe(Event.synchronize)
torch.sim.SIMGraph = Graph
torch.sim.graph = capture
torch.sim.is_current_stream_capturing = lambda: threading.get_ident() in _captures
device._capture_mode_exchange = lambda: exchange_mode
