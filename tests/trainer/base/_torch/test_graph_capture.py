"""A thread's capture mode is relaxed and restored. tests/cuda/test_graphs.py has real captures."""

import ctypes

import pytest
import torch

from paceline.base._torch import device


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
