"""Parameter servers and several workers in threads of this process: each runs a function on its own model."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from paceline.training.backends.parameter_server.client.session import ServerSession
from paceline.training.model import merged_weights, weight_files
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import Served, launch
from tests.support.sessions import new_session


@dataclass
class Worker:
    """One worker, as its script sees it."""

    rank: int
    session: ServerSession

    def distribute(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.session.add(model, optimizer)


def together(
    script: Callable[[Worker], Any], output: Path, workers: int = 2, shards: int = 1, **more: Any
) -> list[Any]:
    """Run the script on each worker and return the results. Errors in servers or workers are raised."""
    settings = {"workers": workers, "shards": shards, **more}
    servers = [Served(output, **settings)]
    first = servers[0].address
    servers += [Served(output, addresses=first, ordinal=k, **settings) for k in range(1, shards)]
    addresses = ",".join(s.address for s in servers)

    def run(rank: int) -> Any:
        worker_launch = launch(Role.WORKER, addresses, ordinal=rank, **settings)
        worker = Worker(rank, new_session(worker_launch))
        result = script(worker)
        worker.session.leave()
        return result

    try:
        with ThreadPoolExecutor(workers) as pool:
            futures = [pool.submit(run, rank) for rank in range(workers)]
        errors = [e for e in (f.exception() for f in futures) if e is not None]
        if errors:
            raise next((e for e in errors if not isinstance(e, PeerLost)), errors[0])
        for server in servers:
            server.thread.join(30)
            assert not server.thread.is_alive(), "a server does not end"
            if server.error:
                raise server.error
    finally:
        for server in servers:
            server.stop()
    return [f.result() for f in futures]


def saved(output: Path, model: int = 0) -> dict[str, torch.Tensor]:
    merged_weights.merge(output)
    return load_file(output / weight_files.file(model))
