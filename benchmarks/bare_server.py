"""The floor for any parameter server: sockets, and optionally AES-GCM, that move a step's bytes and do nothing else.

Gradients leave during the backward pass. Nothing averages them, checks them or updates the weights.
"""

import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from benchmarks.shaped_models import PROFILES

BLOCK = 1 << 20


class _Stream:
    """One end of a connection. The key is all zeros, because only the cipher's cost matters."""

    def __init__(self, connection: socket.socket, encrypts: bool) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection = connection
        self._cipher = Cipher(algorithms.AES(bytes(16)), modes.GCM(bytes(12))) if encrypts else None
        self._scratch = memoryview(bytearray(BLOCK))

    def send(self, data: Any) -> None:
        if self._cipher is None:
            self._connection.sendall(data)
            return
        encryptor = self._cipher.encryptor()
        for start in range(0, len(data), BLOCK):
            self._connection.sendall(self._scratch[: encryptor.update_into(data[start : start + BLOCK], self._scratch)])

    def receive(self, buffer: Any) -> None:
        decryptor = self._cipher and self._cipher.decryptor()
        for start in range(0, len(buffer), BLOCK):
            block = buffer[start : start + BLOCK]
            arrives_in = self._scratch[: len(block)] if decryptor else block
            if self._connection.recv_into(arrives_in, 0, socket.MSG_WAITALL) < len(block):
                raise ConnectionError("the other end is gone")
            if decryptor:
                decryptor.update_into(arrives_in, block)


def _address(settings: dict[str, Any]) -> tuple[str, int]:
    host, _, port = settings["server"].rpartition(":")
    return host, int(port)


def _bytes(tensor: torch.Tensor) -> Any:
    return tensor.detach().view(-1).view(torch.uint8).numpy()


def serve(settings: dict[str, Any]) -> None:
    """Receive every worker's gradients and answer with as many bytes, until the benchmark ends."""
    weights = numpy.ones(PROFILES[settings["model"]].nbytes, numpy.uint8)
    all_here = threading.Barrier(settings["workers"])

    def exchange(stream: _Stream) -> None:
        gradients = numpy.empty_like(weights)
        while True:
            stream.receive(gradients)
            all_here.wait()
            stream.send(weights)

    with socket.create_server(_address(settings)) as listener:
        for _ in range(settings["workers"]):
            stream = _Stream(listener.accept()[0], settings["tls"])
            threading.Thread(target=exchange, args=(stream,), daemon=True).start()
    sys.stdin.read()


def worker(model: torch.nn.Module, _: Any, settings: dict[str, Any]) -> Callable[[torch.Tensor], None]:
    """Connect, and return the function that makes a step."""
    from paceline.training.model.heap import keep_freed_memory  # An older release, as a baseline, lacks this module.

    keep_freed_memory()
    connection = socket.socket()
    while connection.connect_ex(_address(settings)):
        time.sleep(0.1)
    stream = _Stream(connection, settings["tls"])
    sender = ThreadPoolExecutor(1)

    def send(parameter: torch.Tensor) -> None:
        sender.submit(stream.send, _bytes(parameter.grad))

    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(send)

    def step(batch: torch.Tensor) -> None:
        model.zero_grad()
        model(batch).backward()
        sender.submit(lambda: None).result()
        for parameter in model.parameters():
            stream.receive(_bytes(parameter))

    return step
