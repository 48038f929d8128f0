"""A copy of each shard on the next server (`parameterServer.replication`): the time of a step with and without.

Two workers that sleep in the place of computing and two servers, Adam, in turns with and without; the bytes that both
servers gave to their copies for an update, beside those of all parameters.
"""

import statistics
from collections.abc import Iterator

from benchmarks.runs import train

REPEATS = 5
CASES = ((0.001, 128), (0.010, 128), (0.010, 512))  # seconds of computing, width of the model
SCRIPT = """
import json, re, statistics, time, urllib.request, torch, paceline
torch.set_num_threads(1)
torch.manual_seed(0)
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(*[torch.nn.Linear({width}, {width}) for _ in range(4)])
    def forward(self, x):
        time.sleep({seconds})
        return self.layers(x)
model = Net()
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters(), lr=0.001))
data = torch.utils.data.TensorDataset(torch.randn(16 * 2 * {steps}, {width}))
times = []
for x, in paceline.shard(torch.utils.data.DataLoader(data, batch_size=16, shuffle=True)):
    start = time.perf_counter()
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    times.append(time.perf_counter() - start)
def total(direction):
    told = json.load(open("run/endpoints.json"))
    pages = [urllib.request.urlopen(url).read().decode() for name, url in told["metrics"].items() if name.startswith("ps-")]
    found = re.findall(r'paceline_server_bytes_total{{[^}}]*direction="%s"[^}}]*}} (\\S+)' % direction, "".join(pages))
    return sum(map(float, found)) / {steps}
if paceline.rank() == 0:
    nbytes = sum(p.numel() * p.element_size() for p in model.parameters())
    print(json.dumps({{"seconds": statistics.median(times[50:]), "copied": total("copied"), "parameters": nbytes}}))
"""
STEPS = {0.001: 1000, 0.010: 400}


def rows() -> Iterator[str]:
    """The table, one line at a time."""
    yield "| computing | parameters | step without | with | ratio | given to copies for an update |"
    yield "|---|---|---|---|---|---|"
    for seconds, width in CASES:
        rounds = [_once(seconds, width) for _ in range(REPEATS)]
        without, with_copies = (1e3 * statistics.median(r[i] for r in rounds) for i in (0, 1))
        ratio = statistics.median(r[1] / r[0] for r in rounds)
        copied, parameters = rounds[0][2:]
        yield (
            f"| {1e3 * seconds:.0f} ms | {parameters / 1e6:.2f} MB | {without:.2f} ms | {with_copies:.2f} ms "
            f"| {ratio:.3f} | {copied / 1e6:.2f} MB |"
        )


def _once(seconds: float, width: int) -> tuple[float, float, float, float]:
    script = SCRIPT.format(seconds=seconds, width=width, steps=STEPS[seconds])
    without, with_copies = (
        train(script, 2, servers=2, checkpoint={"everySteps": 1_000_000}, replication=copies)[0] for copies in (0, 1)
    )
    return without["seconds"], with_copies["seconds"], with_copies["copied"], with_copies["parameters"]
