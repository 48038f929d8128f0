"""Checkpoints in a local S3 server that limits each connection's rate: restore times, DCP's times, and memory.

A save lasts from the end of an update until the checkpoint is complete, while the workers idle. A restore lasts from
`distribute` until all workers have a batch, or for the call of `dcp.load`. `First to last byte` is the proxy's record
of the transfers above 256 KiB, by any process. DCP uses s3torchconnector with its default settings.

`python -m benchmarks.checkpoint_sizes [workers] [dcp] [memory] [--scale 0.01]` runs single parts or smaller sizes.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.paced_proxy import PacedProxy
from benchmarks.runs import environment, last_json, launched
from benchmarks.shaped_models import gpt_2
from tests.support import s3

MB = 1e6
RATES = {"workers": 0.25 * MB, "dcp": 1 * MB, "memory": 10 * MB}  # Bytes per second and connection.
CONNECTOR = Path(__file__).parents[1] / "build/s3torchconnector"
NO_CONNECTOR = (
    "s3torchconnector is not installed. Run `pip install --target build/s3torchconnector --no-deps "
    "s3torchconnector==1.5.0 s3torchconnectorclient==1.5.0 tenacity`."
)
HEADING = "| | Time (s) | First to last byte (s) | Traffic (MB) | Connections | CPUs busy |\n|---|---|---|---|---|---|"
Figures = dict[str, float]
START = """
import json, os, sys, time, torch
import torch.distributed as dist
from pathlib import Path
run, bucket, figures = int(os.environ["BENCH_RUN"]), Path(os.environ["BENCH_BUCKET"]), {}

def clocks():
    return time.monotonic(), float(Path("/proc/uptime").read_text().split()[1]) / os.cpu_count()

def start(*_):
    global began
    began = clocks()

def stop():
    seconds, idle = (now - before for now, before in zip(clocks(), began))
    figures.update(seconds=seconds, busy=1 - idle / seconds)

def peak():
    return 1024 * int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
"""
SHARDED = """
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
model = torch.nn.Module()
model.weights = torch.nn.ParameterList(torch.empty(shape, device="meta") for shape in {shapes})
fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))).to_empty(device="cpu")
for parameter in model.parameters():
    parameter.detach().to_local().uniform_()
optimizer = torch.optim.AdamW(model.parameters())
barrier = dist.barrier

def backward():
    for parameter in model.parameters():
        parameter.grad = parameter.detach().clone()
"""
ADAPTER = """
model = torch.nn.Linear(1024, 1024)
optimizer = torch.optim.AdamW(model.parameters())
values = (torch.full(({elements},), number + (run == 2) / 2) for number in range({tensors}))
model.base = torch.nn.ParameterList(values).requires_grad_(False)
barrier = lambda: None

def backward():
    model(torch.ones(8, 1024)).square().mean().backward()
"""
PACELINE = """
import paceline
optimizer.register_step_post_hook(start)  # Before Paceline's hooks, which may copy the model.
barrier()
start()
paceline.distribute(model, optimizer)
for step, _ in paceline.steps(paceline.shard(torch.utils.data.DataLoader(range(64))), 4):
    assert step == 3 or not run, "the run did not resume"
    if step == 2:
        figures["training"] = peak()
    if step == 3:
        while not any("checkpoint.json" in files for _, _, files in os.walk(bucket)):
            assert time.monotonic() < began[0] + 600, "no checkpoint was saved"
            time.sleep(0.05)
        barrier()
        stop()
    optimizer.zero_grad()
    backward()
    optimizer.step()
print(json.dumps(figures | {"peak": peak()}))
model.base = None  # This keeps the frozen gigabytes out of the final weights.
"""
DCP = f"""
sys.path.append({str(CONNECTOR)!r})
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from s3torchconnector import S3ClientConfig
from s3torchconnector._s3client import S3Client
from s3torchconnector.dcp import S3StorageReader, S3StorageWriter
region, config = os.environ["AWS_REGION"], S3ClientConfig(force_path_style=True)
storage = (S3StorageReader if run else S3StorageWriter)(region, "s3://" + bucket.name + "/dcp")
assert isinstance(storage.fs._client, S3Client)  # The public classes take no endpoint.
storage.fs._client = S3Client(region, endpoint=os.environ["AWS_ENDPOINT_URL"], s3client_config=config)
backward()
optimizer.step()
state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))
barrier()
start()
dcp.load(state, storage_reader=storage) if run else dcp.save(state, storage_writer=storage)
barrier()
stop()
if dist.get_rank() == 0:
    print(json.dumps(figures))
dist.destroy_process_group()
"""


def rows(parts: Sequence[str] = (), scale: float = 1.0) -> Iterator[str]:
    """Yield the tables, one line at a time."""
    if not s3.PROGRAM.exists():
        yield s3.NONE_HERE
        return
    for name in parts or RATES:
        yield f"\n{name}, with {RATES[name] / MB:g} MB/s for each connection:\n"
        yield from {"workers": _workers, "dcp": _dcp, "memory": _memory}[name](RATES[name], scale)


def _workers(rate: float, scale: float) -> Iterator[str]:
    yield HEADING
    restores = []
    for workers in (2, 8):
        shapes = [(workers * max(1, round(1024 * scale)), 1024)] * 16  # With AdamW, 201 MB for each worker.
        _, restore = _measure(SHARDED.format(shapes=shapes), workers, rate)
        restores.append(restore)
        yield _row(f"Restore of {workers} workers", restore)
    yield _ratio("8 over 2", restores[1], restores[0])


def _dcp(rate: float, scale: float) -> Iterator[str]:
    if not CONNECTOR.exists():
        yield NO_CONNECTOR
        return
    yield HEADING
    model = SHARDED.format(shapes=[(max(2, round(first * scale)), *rest) for first, *rest in gpt_2()])
    both = [_measure(model, 2, rate, uses_dcp=uses_dcp) for uses_dcp in (False, True)]
    for action, ours, theirs in zip(("Save", "Restore"), *both, strict=True):
        yield _row(f"{action} of GPT-2, Paceline", ours)
        yield _row(f"{action} of GPT-2, DCP", theirs)
        yield _ratio("Paceline over DCP", ours, theirs)


def _memory(rate: float, scale: float) -> Iterator[str]:
    yield "| Frozen (GB) | | Peak (MB) | Peak in training before a save (MB) | Ratio | Traffic (MB) |"
    yield "|---|---|---|---|---|---|"
    elements = round(12_500_000 * scale)
    for tensors in (10, 100):
        found = _measure(ADAPTER.format(elements=elements, tensors=tensors), 1, rate, resumes=2)
        training = found[0]["training"]
        for name, run in zip(("Save", "Resume", "Resume over other frozen values"), found, strict=True):
            peaks = f"{run['peak'] / MB:.0f} | {training / MB:.0f} | {run['peak'] / training:.2f}"
            yield f"| {4 * elements * tensors / 1e9:g} | {name} | {peaks} | {run['bytes'] / MB:.0f} |"


def _measure(model: str, workers: int, rate: float, resumes: int = 1, uses_dcp: bool = False) -> list[Figures]:
    """Return the figures of a run that saves to a new server, and of the runs that resume from it."""
    found = []
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder, s3.running(Path(folder)) as server:
        bucket = server.folder / server.bucket()
        for run in range(1 + resumes):
            with PacedProxy(int(server.endpoint.rpartition(":")[2]), rate) as proxy:
                variables = {name: value for name, value in environment().items() if not name.startswith("AWS_")}
                variables |= server.environment(proxy.endpoint) | {"AWS_EC2_METADATA_DISABLED": "true"}
                variables |= {"BENCH_RUN": str(run), "BENCH_BUCKET": str(bucket)}
                output = (
                    _torchrun(model, workers, variables) if uses_dcp else _paceline(model, workers, bucket, variables)
                )
                found.append(last_json(output) | proxy.traffic())
    return found


def _paceline(model: str, workers: int, bucket: Path, variables: dict[str, str]) -> str:
    checkpoint = {"everySteps": 3, "to": f"s3://{bucket.name}/runs", "resume": "Auto"}
    command, folder = launched(START + model + PACELINE, workers, "AllReduce", {}, checkpoint, backoff=0)
    output = _run(command, variables)
    if json.loads((folder / "run/result.json").read_text())["failed_saves"]:
        raise RuntimeError(output)
    log = (folder / "run/logs/worker-0.log").read_text()
    shutil.rmtree(folder / "run")
    return log


def _torchrun(model: str, workers: int, variables: dict[str, str]) -> str:
    options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={workers}", "--no-python"]
    script = [sys.executable, "-c", START + model + DCP]
    return _run([sys.executable, "-m", "torch.distributed.run", *options, *script], variables)


def _run(command: list[str], variables: dict[str, str]) -> str:
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(done.stdout + done.stderr)
    return done.stdout


def _row(name: str, run: Figures) -> str:
    times = f"{run['seconds']:.1f} | {run['window']:.1f}"
    return f"| {name} | {times} | {run['bytes'] / MB:.0f} | {run['connections']} | {run['busy']:.0%} |"


def _ratio(name: str, first: Figures, second: Figures) -> str:
    ratios = (f"{first[key] / second[key]:.2f}" if second[key] else "" for key in ("seconds", "window", "bytes"))
    return f"| {name} | {' | '.join(ratios)} | | |"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=", ".join(RATES))
    parser.add_argument("--scale", type=float, default=1.0, help="the factor for all sizes")
    for row in rows(**vars(parser.parse_args())):
        print(row, flush=True)
