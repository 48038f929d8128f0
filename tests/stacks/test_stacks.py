"""Each stack's example trains on two local pods through a kill, and Paceline's figures equal the stack's own."""

import json
import os
import subprocess
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median

import pytest
import yaml

from paceline.diagnosis.reports import steps_csv
from paceline_core.diagnosis.account import INFERENCE
from paceline_core.manifest.pod_template import expanded
from tests.cuda import mock
from tests.cuda.jobs import free_port
from tests.stacks import environments
from tests.stacks.table import STACKS
from tests.support import runs
from tests.support.script_edits import edited

EXAMPLES = Path(__file__).parents[2] / "manifests/examples"
STEPS = 40
SLOW_STEPS = range(8, 16)
DELAY_SECONDS = 0.4
KILLED_AFTER = 17
SAVED_STEP = 10
DIGESTS = """
import hashlib, sys, torch
for path in sys.argv[1:]:
    content = open(path, "rb").read()
    if path.endswith(".pt"):
        groups = torch.load(path, weights_only=False)["optimizer_state_dict"]["fp32_flat_groups"]
        content = torch.cat(groups).detach().numpy().tobytes()
    print(hashlib.sha256(content).hexdigest())
"""


class Job:
    """A stack's example in a folder of its own."""

    def __init__(self, stack, folder):
        self.stack = stack
        self.folder = folder
        self.programs = environments.programs_of(stack.environment)
        self.text = edited((EXAMPLES / f"{stack.example}.yaml").read_text(), stack.edits)
        self.pod = yaml.safe_load(self.text)["spec"]["workers"]["template"]["spec"]
        self.variables = runs.environment() | {
            "PATH": f"{self.programs}{os.pathsep}{os.environ['PATH']}",
            "HF_HOME": str(folder.parent / "huggingface"),
            "HF_HUB_OFFLINE": "1",
            "TRITON_CACHE_DIR": str(folder.parent / "triton"),
            "GLOO_SOCKET_IFNAME": "lo",
            "CUDA_VISIBLE_DEVICES": "",
        }
        if stack.needs_cuda:
            del self.variables["CUDA_VISIBLE_DEVICES"]
            self.variables |= mock.variables(mock.build(), self.variables | {mock.DEVICES: "2"})
        folder.mkdir()
        if not (folder.parent / "input").exists():
            for container in self.pod.get("initContainers", ()):
                subprocess.run(container["command"], cwd=folder.parent, env=self.variables, check=True)
        (folder / "input").symlink_to(folder.parent / "input")

    def run_without_paceline(self):
        """Run the command once for each pod, with the documented variables. Return the stack's log."""
        (container,) = self.pod["containers"]
        (self.folder / "hostfile").write_text("first slots=1\nsecond slots=1\n")
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port(), "NNODES": "2", "NPROC_PER_NODE": "1"}
        with ExitStack() as stack, (self.folder / "output").open("a") as output:
            pods = []
            for rank in ("0", "1"):
                own = {f"PET_{name}": value for name, value in (common | {"NODE_RANK": rank}).items()}
                own |= {
                    "RANK": rank,
                    "WORLD_SIZE": "2",
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": common["MASTER_PORT"],
                }
                own |= {each["name"]: expanded(each["value"], own) for each in container.get("env", ())}
                own |= {"CUDA_VISIBLE_DEVICES": rank} if self.stack.needs_cuda else {}
                command = [expanded(word, own | {"PACELINE_HOSTFILE": "hostfile"}) for word in container["command"]]
                options = {"cwd": self.folder, "env": self.variables | own, "stdout": output, "stderr": output}
                pods.append(stack.enter_context(subprocess.Popen(command, **options)))
                stack.callback(pods[-1].terminate)
            codes = [pod.wait(runs.LONGEST_SECONDS) for pod in pods]
        text = (self.folder / "output").read_text()
        assert codes == [0, 0], text
        return self.stack.log(self.folder, text, self.programs)

    def run_through_a_kill(self, is_announced=False):
        """Run the manifest while rank 1 is slowed down, and then killed or told to stop. Return the stack's log."""
        (self.folder / "training.yaml").write_text(self.text)
        disturbance = {"passes": self.stack.passes, "slow_steps": list(SLOW_STEPS), "seconds": DELAY_SECONDS}
        disturbance |= {"last_step": KILLED_AFTER, "marker": str(self.folder / "killed"), "is_announced": is_announced}
        path = os.pathsep.join(filter(None, (str(Path(__file__).with_name("hooks")), self.variables.get("PYTHONPATH"))))
        variables = self.variables | {"DISTURBANCE": json.dumps(disturbance), "PYTHONPATH": path}
        command = [self.programs / "python", *runs.command(self.folder / "training.yaml", self.folder / "run")[1:]]
        command += ["--keep-progress"] if is_announced else []
        done = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, text=True, timeout=runs.LONGEST_SECONDS
        )
        self.output = done.stdout + done.stderr
        (self.folder / "output").write_text(self.output)
        assert done.returncode == 0, self.output
        return self.stack.log(self.folder, self.output, self.programs)

    def final_weights(self):
        """Return digests of the weights in Trainer's last checkpoint. ZeRO 3 has them in each rank's optimizer."""
        (folder,) = self.folder.glob(f"checkpoints/*/checkpoint-{STEPS}")
        files = sorted([*folder.glob("*.safetensors"), *folder.glob("*/*_optim_states.pt")])
        return subprocess.check_output([self.programs / "python", "-c", DIGESTS, *files]).split()[-len(files) :]


def mean_of_ranks(rows, column):
    by_step = defaultdict(list)
    for row in rows:
        by_step[int(row["step"])].append(float(row[column]))
    return {step: fmean(values) for step, values in by_step.items()}


@pytest.mark.real_start
@pytest.mark.timeout(900)
@pytest.mark.sweep_except("zero-2")
@pytest.mark.parametrize("stack", STACKS.values(), ids=STACKS)
def test_stack_resumes_and_is_measured_as_it_logs_itself(tmp_path, stack):
    control = Job(stack, tmp_path / "control").run_without_paceline()
    job = Job(stack, tmp_path / "measured")
    logged = job.run_through_a_kill()
    assert logged[STEPS] == control[STEPS]

    result = json.loads((job.folder / "run/result.json").read_text())
    assert (result["progress"]["origin"], result["progress"]["first_step"]) == ("Resumed", SAVED_STEP)
    assert (result["version"], result["goodput"]["repeated_steps"]) == (STEPS, KILLED_AFTER - SAVED_STEP)
    assert (result.get("health", []), result["warnings"], "stopped measuring" in job.output) == ([], [], False)
    without_gradients = sum(each["share"] for each in result["account"]["entries"] if each["phase"] == INFERENCE)
    assert (without_gradients > 0.05) == stack.generates

    rows = list(steps_csv.rows(job.folder / "run"))
    resumed = {step: each for step, each in logged.items() if step > SAVED_STEP}
    # Trainer rounds its log to four decimal places in some versions.
    losses = {step: each.loss for step, each in resumed.items()}
    assert mean_of_ranks(rows, "loss") == pytest.approx(losses, rel=1e-4, abs=1e-4)
    rates = {step: each.learning_rate for step, each in resumed.items()}
    assert mean_of_ranks(rows, "learning_rate") == pytest.approx(rates, rel=1e-4)

    first_attempt = (row for row in steps_csv.rows(job.folder / "run/attempt-1") if row["worker"] == "0")
    latencies = mean_of_ranks(first_attempt, "latency")
    slowed = median(seconds for step, seconds in latencies.items() if step in SLOW_STEPS)
    usual = median(seconds for step, seconds in latencies.items() if step not in SLOW_STEPS)
    assert slowed - usual == pytest.approx(DELAY_SECONDS, rel=0.25)


@pytest.mark.sweep
@pytest.mark.real_start
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["trl-sft", "trainer-zero-3"])
def test_kept_progress_loses_no_step_to_an_announced_stop(tmp_path, name):
    control = Job(STACKS[name], tmp_path / "control")
    control.run_without_paceline()
    job = Job(STACKS[name], tmp_path / "stopped")
    job.run_through_a_kill(is_announced=True)
    result = json.loads((job.folder / "run/result.json").read_text())
    assert result["progress"]["first_step"] > KILLED_AFTER
    assert (result["version"], result["goodput"]["repeated_steps"], result["warnings"]) == (STEPS, 0, [])
    assert job.final_weights() == control.final_weights() != []


@pytest.mark.sweep
@pytest.mark.real_start
@pytest.mark.timeout(900)
def test_crash_under_zero_3_resumes_from_an_extra_save(tmp_path):
    control = Job(STACKS["trainer-zero-3"], tmp_path / "control")
    control.run_without_paceline()
    job = Job(STACKS["trainer-zero-3"], tmp_path / "killed")
    document = yaml.safe_load(job.text)
    document["spec"].setdefault("runPolicy", {}).update(keepProgress=True, extraSaveSeconds=0.001)
    job.text = yaml.safe_dump(document)
    job.run_through_a_kill()
    result = json.loads((job.folder / "run/result.json").read_text())
    assert (result["progress"]["first_step"] > SAVED_STEP, result["warnings"]) == (True, [])
    assert job.final_weights() == control.final_weights() != []
