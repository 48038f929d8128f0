"""One process of a step-time benchmark. A worker makes steps when the benchmark asks, and answers with their time."""

import json
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.utils.data import DataLoader

import paceline
from benchmarks import bare_server, rpc_server
from benchmarks.shaped_models import build
from benchmarks.turns import repeated, take_turns

Step = Callable[[torch.Tensor], None]
Settings = dict[str, Any]


def _plain(model: Any, optimizer: Any) -> Step:
    def step(batch: torch.Tensor) -> None:
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()

    return step


def _paceline(model: torch.nn.Module, optimizer: torch.optim.Optimizer, _: Settings) -> Step:
    return _plain(*paceline.distribute(model, optimizer))


def _ddp(model: torch.nn.Module, optimizer: torch.optim.Optimizer, settings: Settings) -> Step:
    store = dist.FileStore(settings["folder"] + "/store", settings["workers"])
    dist.init_process_group("gloo", store=store, rank=settings["rank"], world_size=settings["workers"])
    wrapped = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    if settings["encoding"] == "BFloat16":
        wrapped.register_comm_hook(None, bf16_compress_hook)
    return _plain(wrapped, optimizer)


def _torchft(model: torch.nn.Module, optimizer: torch.optim.Optimizer, settings: Settings) -> Step:
    import torchft

    timeout = timedelta(seconds=120)
    store = settings["store"] = dist.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timeout),
        load_state_dict=None,
        state_dict=None,
        init_sync=False,
        min_replica_size=settings["workers"],
        rank=0,
        world_size=1,
        store_addr="localhost",
        store_port=store.port,
        lighthouse_addr=f"http://{settings['server']}",
        replica_id=f"replica_{settings['rank']}",
        hostname="localhost",
        timeout=timeout,
    )
    return _plain(torchft.DistributedDataParallel(manager, model), torchft.Optimizer(manager, optimizer))


def _lighthouse(settings: Settings) -> None:
    from torchft.coordination import LighthouseServer

    settings["lighthouse"] = LighthouseServer(bind=settings["server"], min_replicas=settings["workers"])
    sys.stdin.read()


WORKERS = {
    "paceline": _paceline,
    "ddp": _ddp,
    "torchft": _torchft,
    "rpc": rpc_server.worker,
    "bare": bare_server.worker,
}
SERVERS = {"torchft": _lighthouse, "rpc": rpc_server.serve, "bare": bare_server.serve}


def main(settings: Settings) -> None:
    """Serve, or work until the benchmark closes its connection."""
    if settings["rank"] is None:
        SERVERS[settings["library"]](settings)
        return
    step = WORKERS[settings["library"]](*build(settings["model"], settings["optimizer"]), settings)
    batches = iter(paceline.shard(DataLoader(torch.randint(256, (8192, 65)), batch_size=4)))
    take_turns(settings["folder"], repeated(lambda: step(next(batches))))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
