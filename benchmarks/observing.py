"""What observing costs an unmodified DDP or FSDP2 script: runs under torchrun and under Paceline take turns."""

import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.runs import environment, last_json, train

WORKERS = 2
REPEATS = 4  # Pairs of runs.
SECONDS = 7.0  # Of measured steps in each run.
LIMIT = 0.01
WRAPPERS = {
    "DDP": "model = torch.nn.parallel.DistributedDataParallel(model)",
    "FSDP2": """
from torch.distributed.fsdp import fully_shard
mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
for part in (*model, model):
    fully_shard(part, mesh=mesh)
""",
}
# A transformer with 3.2 million parameters, and 512 tokens per worker and step.
SCRIPT = """
import json, statistics, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
layers = [torch.nn.TransformerEncoderLayer(256, 4, 1024, dropout=0.0, batch_first=True) for _ in range(4)]
model = torch.nn.Sequential(*layers)
{wrap}
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
x = torch.randn(8, 64, 256)

def step():
    start = time.perf_counter()
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    return time.perf_counter() - start

count = torch.tensor(max(3, int({seconds} / min(step() for _ in range(4)))))
dist.broadcast(count, 0)
times = [step() for _ in range(count)]
if dist.get_rank() == 0:
    print(json.dumps({{"seconds": statistics.median(times)}}))
dist.destroy_process_group()
"""


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| script | step under torchrun | under Paceline | cost, median of the pairs | all pairs | limit |"
    yield "|---|---|---|---|---|---|"
    for name, wrap in WRAPPERS.items():
        script = SCRIPT.format(wrap=wrap, seconds=SECONDS)
        times: dict[Callable[[str], float], list[float]] = {_under_torchrun: [], _under_paceline: []}
        for repeat in range(REPEATS):
            for run in (_under_torchrun, _under_paceline)[:: -1 if repeat % 2 else 1]:
                times[run].append(run(script))
        plain, observed = times.values()
        costs = [after / before - 1 for before, after in zip(plain, observed, strict=True)]
        yield (
            f"| {name} | {1e3 * statistics.median(plain):.1f} ms | {1e3 * statistics.median(observed):.1f} ms | "
            f"{statistics.median(costs):+.2%} | {min(costs):+.2%} to {max(costs):+.2%} | {LIMIT:.0%} |"
        )


def _under_paceline(script: str) -> float:
    return float(train(script, WORKERS, strategy="AllReduce", tls=True)[0]["seconds"])


def _under_torchrun(script: str) -> float:
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder:
        file = Path(folder, "train.py")
        file.write_text(script)
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command = [*torchrun, f"--nproc-per-node={WORKERS}", str(file)]
        done = subprocess.run(command, env=environment(), check=True, stdout=subprocess.PIPE, text=True, timeout=300)
    return float(last_json(done.stdout)["seconds"])
