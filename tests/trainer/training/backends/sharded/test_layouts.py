"""Sharded models in real runs: they train as one process does, and resume after kills and in other layouts."""

import json

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from paceline import cli
from paceline.training.checkpoint.storage import lookup
from tests.scripts import sharded
from tests.support.runs import manifest, write
from tests.support.trainer.preemption import resume_from_hint
from tests.support.trainer.restarts import ended, started
from tests.support.trainer.sharded import HOOKS, KILL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # A test makes up to three runs.
LAYOUTS = sharded.LAYOUTS[1:]
SETTINGS = {"checkpoint": {"everySteps": 4, "keep": 3}, "gradients": {"maxNorm": 0.2, "timeoutSeconds": 60}}
FIRST_CHECKPOINT = "checkpoints/step-000000004"
KILL_WHILE_SAVING = """
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
at_step(7, lambda _: wait_for_a_checkpoint())
def write(self, name, content, advance, original=Folder.write):
    if self.name == "step-000000008" and "optimizer" in name and is_first_time():
        advance = lambda _: send(signal.SIGKILL)
    return original(self, name, content, advance)
Folder.write = write
at_step(10, lambda _: is_first_time() and time.sleep(60))
"""
KILL_WHILE_LOADING = """
def distribute(*arguments, original=paceline.distribute):
    if paceline.rank() == 0 and paceline._launch().resume and not Path("loading").exists():
        Path("loading").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return original(*arguments)
paceline.distribute = distribute
"""
SEEDED_APART = "at_step(1, lambda _: __import__('torch').manual_seed(paceline.rank()))"
NON_FINITE_STEP = """
import torch
def poison(optimizer):
    global before
    before = [each.to_local().clone() for each in optimizer.param_groups[0]["params"]]
    if paceline.rank() == 1:
        optimizer.param_groups[0]["params"][-1].grad.to_local().fill_(float("nan"))
def check(optimizer):
    assert not paceline.last_step().accepted
    assert all(map(torch.equal, before, (each.to_local() for each in optimizer.param_groups[0]["params"])))
    Path(f"skipped-{paceline.rank()}").touch()
at_step(3, poison)
at_step(4, check)
"""


def script(layout, *arguments, hook=""):
    arguments = "--more-state", *arguments
    lines = [HOOKS + hook if hook else "", "import runpy, sys", f"sys.argv[1:] = {['--layout', layout, *arguments]!r}"]
    return "\n".join([*lines, f"runpy.run_path({sharded.__file__!r}, run_name='__main__')"])


def two_shard_script(hook):
    """Return the script of the runs that share `two_shards`. All of them skip the update of step 3."""
    return script("fsdp", hook=NON_FINITE_STEP + hook)


def training(workers, **settings):
    return manifest(["python", "train.py"], "AllReduce", workers, **SETTINGS | settings)


@pytest.fixture(scope="module")
def undisturbed(reference):
    return lambda layout: reference(training(1 if layout == "whole" else 4), script(layout))


@pytest.fixture(scope="module")
def two_shards(reference):
    """Return an uninterrupted run of two workers. Their seeds differ, which has no effect without dropout."""
    return reference(training(2), two_shard_script(SEEDED_APART))


def assert_close(found, expected):
    torch.testing.assert_close(load_file(found), load_file(expected), rtol=0, atol=1e-6)


def assert_same_weights(outcome, expected):
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == expected.result["weights_sha256"], outcome.output


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.sweep_except("hsdp", "fsdp-tp")
def test_layout_equals_one_process(undisturbed, layout):
    outcome = undisturbed(layout)
    assert_close(outcome.folder / "weights.safetensors", undisturbed("whole").folder / "weights.safetensors")
    assert "warning" not in outcome.output.lower(), outcome.output
    assert not list(outcome.folder.glob("weights-worker-*"))


@pytest.mark.parametrize("layout", LAYOUTS)
def test_killed_worker_ends_with_undisturbed_weights(run, undisturbed, layout):
    outcome = run(script(layout, hook=KILL), strategy="AllReduce", workers=4, **SETTINGS)
    assert_same_weights(outcome, undisturbed(layout))
    assert [restart["step"] for restart in outcome.result["restarts"]] == [4]


@pytest.mark.parametrize(
    ("saved", "layout", "workers"), [("fsdp", "fsdp", 2), ("fsdp-tp", "fsdp", 3), ("tp", "fsdp", 2), ("fsdp", "tp", 2)]
)
@pytest.mark.sweep_except("fsdp-tp-fsdp-3")
def test_checkpoint_of_four_workers_resumes_on_fewer(run, undisturbed, saved, layout, workers):
    checkpoint = undisturbed(saved).folder / FIRST_CHECKPOINT
    outcome = run(script(layout), "--resume", str(checkpoint), strategy="AllReduce", workers=workers, **SETTINGS)
    assert outcome.code == 0, outcome.output
    assert outcome.result["resumed_from"] == str(checkpoint)
    assert_close(outcome.folder / "weights.safetensors", undisturbed("whole").folder / "weights.safetensors")


def test_whole_model_resumes_with_the_state_of_an_inner_optimizer(run, undisturbed):
    outcome = run(script("whole", hook=KILL), strategy="AllReduce", **SETTINGS)
    assert [restart["step"] for restart in outcome.result["restarts"]] == [4], outcome.output
    assert_close(outcome.folder / "weights.safetensors", undisturbed("whole").folder / "weights.safetensors")


def test_workers_with_the_same_batches_drop_out_alike_in_a_new_mesh(run, two_shards):
    """Otherwise their replicated weights would drift apart, which fails the run."""
    resume = "--resume", str(two_shards.folder / FIRST_CHECKPOINT)
    outcome = run(script("tp", "--dropout", "0.5", "--steps", "30"), *resume, strategy="AllReduce", **SETTINGS)
    assert outcome.code == 0, outcome.output
    warnings = [line for line in outcome.output.lower().splitlines() if "warning" in line]
    assert all("had 12 steps and has 30" in line for line in warnings), "equal losses are expected"


def test_kills_during_a_save_and_a_restart_leave_the_previous_checkpoint(run, two_shards):
    outcome = run(two_shard_script(KILL_WHILE_SAVING + KILL_WHILE_LOADING), strategy="AllReduce", **SETTINGS)
    assert_same_weights(outcome, two_shards)
    assert [restart["step"] for restart in outcome.result["restarts"]] == [4, 4]
    assert cli.main(["checkpoint", "verify", str(outcome.folder)]) == 0


def test_sigterm_saves_all_shards_and_loses_no_step(two_shards, tmp_path):
    terminate = "at_step(6, lambda _: is_first_time() and (Path('happened').touch(), os.kill(os.getppid(), 15)))"
    slow_down = "\nfor step in range(6, 12): at_step(step, lambda _: paceline._launch().resume or time.sleep(2))"
    document = training(2, checkpoint={"everySteps": 1000})
    interrupted = ended(started(tmp_path, document, two_shard_script(terminate + slow_down)), tmp_path)
    (checkpoint,) = (interrupted.folder / "checkpoints").glob("step-*")
    assert 6 <= json.loads((checkpoint / "checkpoint.json").read_text())["step"] < 12
    assert_same_weights(resume_from_hint(tmp_path, interrupted), two_shards)


def test_restart_from_an_object_store(run, two_shards, s3_server, monkeypatch, tmp_path):
    for name, value in s3_server.environment().items():
        monkeypatch.setenv(name, value)
    location = f"s3://{s3_server.bucket()}/trainings"
    settings = SETTINGS | {"checkpoint": {"everySteps": 4, "keep": 3, "to": location}}
    outcome = run(two_shard_script(KILL), strategy="AllReduce", **settings)
    assert_same_weights(outcome, two_shards)
    assert [restart["step"] for restart in outcome.result["restarts"]] == [4]
    assert cli.main(["checkpoint", "export", f"{location}/test/step-000000004", str(tmp_path / "exported")]) == 0
    assert load_file(tmp_path / "exported")["calls"] == 8


def test_every_chunk_is_saved_once_and_by_all_workers(undisturbed):
    checkpoint = undisturbed("hsdp").folder / FIRST_CHECKPOINT
    shards = [load_file(path) for path in checkpoint.glob("*.parameters.safetensors")]
    saved = [sum(tensor.numel() for name, tensor in shard.items() if name != "calls") for shard in shards]
    assert len(saved) == 4
    assert min(saved) > 0
    frozen = [tensor.numel() for path in checkpoint.glob("*.frozen-*") for tensor in load_file(path).values()]
    assert sum(saved) + sum(frozen) == sum(parameter.numel() for parameter in sharded.Model().parameters())


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_export_and_torch_read_the_same_weights_as_a_whole_checkpoint_has(undisturbed, tmp_path):
    for layout in ("whole", "fsdp-tp"):
        checkpoint = undisturbed(layout).folder / FIRST_CHECKPOINT
        assert lookup.place_of(str(checkpoint)).manifest().format == 5  # The model has a frozen parameter.
        assert cli.main(["checkpoint", "export", str(checkpoint), str(tmp_path / layout)]) == 0
    assert_close(tmp_path / "fsdp-tp", tmp_path / "whole")
    expected = load_file(tmp_path / "fsdp-tp")
    loaded = {name: torch.empty_like(tensor) for name, tensor in expected.items() if name.startswith("blocks")}
    dcp.load(loaded, storage_reader=dcp.HuggingFaceStorageReader(str(checkpoint)), no_dist=True)
    torch.testing.assert_close(loaded, {name: expected[name] for name in loaded}, rtol=0, atol=0)


@pytest.mark.parametrize(("saved", "layout"), [("whole", "fsdp"), ("fsdp", "whole")])
def test_checkpoint_of_the_other_kind_is_refused(run, undisturbed, saved, layout):
    checkpoint = undisturbed(saved).folder / FIRST_CHECKPOINT
    settings = SETTINGS | {"runPolicy": {"backoffLimit": 0}}
    outcome = run(script(layout), "--resume", str(checkpoint), strategy="AllReduce", workers=1, **settings)
    assert "load its weights from `paceline checkpoint export`" in outcome.result["error"]["message"], outcome.output


def test_one_non_finite_shard_skips_the_update_on_all_workers(two_shards):
    assert "the mean gradient of blocks.1.down.bias is not finite at step 3" in two_shards.output
    assert len(list(two_shards.folder.parent.glob("skipped-*"))) == 2
    assert all(tensor.isfinite().all() for tensor in load_file(two_shards.folder / "weights.safetensors").values())


def test_checkpoint_of_a_loop_without_batches_has_the_buffers_of_its_step(run, tmp_path):
    loop = """
import torch, paceline
from torch.distributed.fsdp import fully_shard
mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (1,))
model = fully_shard(torch.nn.BatchNorm1d(3), mesh=mesh)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), 0.1))
for _ in range(6):
    model(torch.randn(4, 3)).square().sum().backward()
    optimizer.step()
"""
    outcome = run(loop, strategy="AllReduce", workers=1, **SETTINGS)
    assert cli.main(["checkpoint", "export", str(outcome.folder / FIRST_CHECKPOINT), str(tmp_path / "weights")]) == 0
    assert load_file(tmp_path / "weights")["num_batches_tracked"] == 4
    assert lookup.place_of(str(outcome.folder / FIRST_CHECKPOINT)).manifest().format == 2


FEATURES = """
import torch, paceline
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (paceline.world_size(),))
torch.manual_seed(0)
batches = paceline.shard(torch.utils.data.DataLoader(torch.randn(80, 5), 4, shuffle=True))
model = nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Dropout(0.3), checkpoint_wrapper(nn.Linear(7, 3)))
fully_shard(model[3], mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32, torch.float32))
fully_shard(model, mesh=mesh)
optimizers = [torch.optim.AdamW(model[:2].parameters()), torch.optim.SGD(model[3].parameters(), 0.1, momentum=0.9)]
for optimizer in optimizers:
    paceline.distribute(model, optimizer)
for _ in paceline.epochs(batches, 2):
    for x in batches:
        model.zero_grad()
        model(x).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
        model[0].weight.detach().clamp_(-0.3, 0.3)
    with torch.no_grad():
        model.eval()(torch.ones(2, 5))
    model.train()
"""


@pytest.mark.timeout(1200)
def test_check_resume_passes_two_optimizers_buffers_and_changes_after_a_step(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    code = cli.main(["check-resume", str(write(tmp_path, FEATURES, manifest(["python", "train.py"], "AllReduce")))])
    output = capsys.readouterr().out
    assert code == 0, output
    assert output.count("exact; all resumed from step") == 4


def test_slow_worker_is_named(run):
    outcome = run(script("fsdp", "--steps", "40"), "--slow", "worker-1=500ms", strategy="AllReduce")
    assert (outcome.result["findings"][0]["cause"], outcome.result["findings"][0]["workers"]) == ("compute", [1])
