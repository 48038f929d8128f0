"""Run the scripts of this folder under `paceline run`, and read what they leave."""

import json
import subprocess
import sys
from pathlib import Path

import torch

from tests.support import runs

SCRIPTS = Path(__file__).with_name("scripts")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


class Job:
    """A script with its words, such as `with_trainer stop=4`, on two local pods with `keepProgress`."""

    def __init__(self, folder, script, launcher=TORCHRUN, grace=None, variables=None, policy=None):
        self.folder = folder
        self.variables = runs.environment() | (variables or {})
        name, *words = script.split()
        command = [*(launcher or [sys.executable]), str(SCRIPTS / f"{name}.py"), *words]
        document = runs.command_manifest(command) if launcher else runs.manifest(command, "AllReduce")
        document["spec"]["workers"]["template"]["spec"]["terminationGracePeriodSeconds"] = grace
        document["spec"]["runPolicy"] |= policy or {}
        folder.mkdir(exist_ok=True)
        (folder / "training.yaml").write_text(json.dumps(document))

    def run(self, *options, run="run", code=0):
        command = runs.command(Path("training.yaml"), Path(run), *(options or ["--keep-progress"]))
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(command, cwd=self.folder, env=self.variables, timeout=150, **pipes)
        self.output = done.stdout
        (self.folder / f"{run}.out").write_text(self.output)
        assert done.returncode == code, self.output
        self.result = json.loads((self.folder / run / "result.json").read_text())
        return self

    def steps(self, call=1):
        """Return the steps that rank 0 has made in all attempts."""
        rows = (line.split() for line in (self.folder / "steps").read_text().splitlines())
        return [int(step) for rank, own_call, step in rows if (rank, own_call) == ("0", str(call))]

    def describe(self):
        command = [sys.executable, "-P", "-m", "paceline.cli", "describe", str(self.folder / "run")]
        return " ".join(subprocess.check_output(command, text=True).split())

    def assert_same_weights(self, control):
        own, expected = (torch.load(each.folder / "final.pt") for each in (self, control))
        torch.testing.assert_close(own, expected, rtol=0, atol=0)
