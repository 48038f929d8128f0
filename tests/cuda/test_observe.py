"""`paceline observe` changes neither the weights nor the exit code of a job on CUDA, under any launcher."""

import json
import sys

import pytest

from paceline.diagnosis.observe.log_reader import DECODER
from paceline.diagnosis.probe.probe import FLOAT32, UNPINNED
from tests.cuda.jobs import (
    MOCK_ONLY,
    OBSERVE,
    assert_same_weights,
    free_port,
    python,
    rank_command,
    require_gpus,
    start,
    torchrun,
)

# The observer starts new interpreters, which matters here: a forked process skips the C++ destructors at its exit.


def own_launcher(script):
    require_gpus(2)
    return python(script)


def accelerate_launch(script):
    require_gpus(2)
    options = ["--multi_gpu", "--num_processes=2", f"--main_process_port={free_port()}"]
    return [sys.executable, "-m", "accelerate.commands.launch", *options, *python(script)[1:]]


def one_task_per_rank(script):
    """Start the ranks as Slurm, MPI or a Kubernetes Job would."""
    tasks = 'export WORLD_SIZE=2; RANK=1 LOCAL_RANK=1 "$@" & RANK=0 LOCAL_RANK=0 "$@" && wait $!'
    return ["sh", "-c", tasks, "-", *rank_command(script)]


ROWS = {
    "torchrun": ("loop dropout", torchrun),
    "tasks": ("loop dropout", one_task_per_rank),
    "spawn": ("loop dropout", lambda script: own_launcher(f"{script} spawn")),
    "fsdp": ("loop fsdp", torchrun),
    "tp": ("loop tp", torchrun),
    "pipeline": ("pipeline", torchrun),
    "trainer": ("frameworks trainer fp16 clip", torchrun),
    "accelerate": ("frameworks accelerate fp16 clip", accelerate_launch),
    "lightning": ("frameworks lightning fp16 clip", own_launcher),
}


@pytest.mark.parametrize("row", ROWS)
@pytest.mark.sweep_except("tasks")
def test_observed_job_equals_its_control(tmp_path, control, row):
    script, launcher = ROWS[row]
    job = start(tmp_path, [*OBSERVE, *launcher(f"{script} plain")], MASTER_ADDR="127.0.0.1", MASTER_PORT=free_port())
    assert_same_weights(job, control(script))
    assert "stopped measuring" not in job.output
    # A GradScaler skips the steps that overflow.
    assert [20 <= worker["step"] <= 24 for worker in job.result["workers"]] == [True, True]


@pytest.mark.sweep
def test_rank_that_raises_keeps_its_exit_code(tmp_path):
    job = start(tmp_path, [*OBSERVE, *torchrun("loop plain raise")])
    assert job.code == 1
    assert "the script's own error" in job.output
    assert "SIGSEGV" not in job.output


NOTES = """
import sys, torch
is_tuned = sys.argv[1] == "True"
model = torch.nn.Linear(4, 4).cuda()
optimizer = torch.optim.SGD(model.parameters())
for batch in torch.utils.data.DataLoader(torch.ones(8, 4), 2, pin_memory=is_tuned):
    with torch.autocast("cuda", enabled=is_tuned):
        loss = model(batch.cuda()).sum()
    loss.backward()
    optimizer.step()
torch.cuda.synchronize()
assert sys.modules["paceline_hooks"].observed_rank()._probe.clock.is_device_idle()
print("has TF32:", torch.cuda.get_device_capability() >= (8, 0))
"""


@pytest.mark.parametrize("is_tuned", [False, pytest.param(True, marks=pytest.mark.sweep)])
def test_float32_and_unpinned_batches_are_noted(tmp_path, is_tuned):
    job = start(tmp_path, [*OBSERVE, sys.executable, "-c", NOTES, str(is_tuned)], gpus=1)
    assert (job.code, "stopped measuring" in job.output) == (0, False), job.output
    records = DECODER.decode_lines(next(tmp_path.rglob("rank-*.jsonl")).read_bytes())
    expected = (FLOAT32, UNPINNED) if "has TF32: True" in job.output else (UNPINNED,)
    assert [record.facts.notes for record in records if record.facts][-1] == (() if is_tuned else expected)


# A fused optimizer takes a GradScaler's verdict on the device, so the script itself never waits.
SCALED = """
import cuda_mock, json, torch
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.Adam(model.parameters(), lr=torch.tensor(0.25, device="cuda"), fused=True)
scaler = torch.amp.GradScaler(init_scale=256.0)
x = torch.ones(4, device="cuda")
losses, waits = [], []
for _ in range(8):
    before = cuda_mock.count("sync")
    halves = [model(x).square().sum() / 2 for _ in range(2)]
    scaler.scale(halves[0]).backward()
    (scaler.scale(halves[1] * 2) / 2).backward()
    scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
    waits.append(cuda_mock.count("sync") - before)
    losses.append(sum(halves).detach())
with open("seen.json", "w") as file:
    json.dump([min(waits), torch.stack(losses).tolist()], file)
"""


@MOCK_ONLY
def test_loss_and_learning_rate_are_read_from_the_device_without_a_wait(tmp_path):
    job = start(tmp_path, [*OBSERVE, sys.executable, "-c", SCALED], gpus=1)
    assert (job.code, "stopped measuring" in job.output) == (0, False), job.output
    waits, losses = json.loads((tmp_path / "seen.json").read_text())
    records = DECODER.decode_lines(next(tmp_path.rglob("rank-*.jsonl")).read_bytes())
    steps = [each for record in records for step in record.steps for each in step.optimizers]
    assert [each.loss for each in steps] == pytest.approx(losses)
    assert ({each.learning_rate for each in steps}, waits) == ({0.25}, 0)  # The reporting thread's reads count too.


# A capturable optimizer keeps its counter on the device. The script continues from step 5, and saves after 3 more.
RESUMING = """
import cuda_mock, torch
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.Adam(model.parameters(), capturable=True)
for weight in model.parameters():
    moments = {name: torch.zeros_like(weight) for name in ("exp_avg", "exp_avg_sq")}
    optimizer.state[weight] = {"step": torch.tensor(5.0, device="cuda"), **moments}
x = torch.ones(4, device="cuda")
before = cuda_mock.count("sync")
for step in range(4):
    model(x).square().sum().backward()
    optimizer.step(), optimizer.zero_grad()
    if step == 2:
        torch.save({"weight": torch.ones(1, 4)}, "last.pt")
print("waits", cuda_mock.count("sync") - before)
"""


@MOCK_ONLY
def test_counter_and_checksum_are_read_from_the_device_without_a_wait(tmp_path):
    job = start(tmp_path, [*OBSERVE, sys.executable, "-c", RESUMING], gpus=1)
    assert (job.code, "waits 0\n" in job.output, "stopped measuring" in job.output) == (0, True, False), job.output
    progress = job.result["progress"]
    ((saved_step, checksum),) = ((each["step"], each["checksum"]) for each in progress["saves"])
    assert (progress["first_step"], progress["step"], saved_step) == (5, 9, 8)
    assert checksum not in ("", progress["checksum"])


# The GPU needs 0.2 s for a step's products. With `item`, the host sleeps only after them.
OVERLAP = """
import sys, time, torch
model = torch.nn.Linear(4, 4).cuda()
optimizer = torch.optim.SGD(model.parameters())
x = torch.ones(4, 4, device="cuda")
for _ in range(22):
    loss = model(x).sum()
    loss.backward()
    optimizer.step()
    if sys.argv[1] == "True":
        loss.item()
    time.sleep(0.1)
torch.cuda.synchronize()
"""


@MOCK_ONLY
@pytest.mark.parametrize("waits", [True, pytest.param(False, marks=pytest.mark.sweep)])
def test_host_work_costs_only_while_the_gpu_is_idle(tmp_path, waits):
    command = [*OBSERVE, sys.executable, "-c", OVERLAP, str(waits)]
    job = start(tmp_path, command, gpus=1, CUDA_MOCK_SLOW_GPU="0", CUDA_MOCK_SLOW_US="100000")
    assert "the GPU waits for the host for" in job.output
    result = json.loads(next(tmp_path.rglob("result.json")).read_text())
    assert "device" in [entry["resource"] for entry in result["account"]["entries"]]
    assert any("time.sleep" in finding["evidence"] for finding in result["findings"]) is waits, job.output


# Each report follows the same growth, however slow the machine is. It is small, because the mock uses the host's memory.
LEAK = """
import pathlib, time, torch
model = torch.nn.Linear(4, 4).cuda()
optimizer = torch.optim.SGD(model.parameters())
kept = []
for _ in range(10):
    kept.append(torch.empty(16 << 20, dtype=torch.uint8, device="cuda"))
    model(torch.ones(4, device="cuda")).sum().backward()
    optimizer.step()
    while not any(f'"step":{len(kept)},' in log.read_text() for log in pathlib.Path().rglob("rank-*.jsonl")):
        time.sleep(0.1)
torch.empty(1 << 40, device="cuda")
"""


def test_gpu_memory_growth_explains_the_out_of_memory_error(tmp_path):
    job = start(tmp_path, [*OBSERVE, sys.executable, "-c", LEAK], gpus=1)
    assert "OutOfMemoryError" in job.output
    growth = job.result["workers"][0]["memory"]["growth"]
    assert [each["seconds_left"] > 0 for each in growth if each["part"] == "device"] == [True]
