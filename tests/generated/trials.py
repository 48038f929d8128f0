"""Run a generated script with and without its fault, and compare everything that it keeps."""

import re
import subprocess
from typing import NamedTuple

import torch
from safetensors.torch import load_file

from tests.support import runs

REFUSALS = ("UsageError", "ModelMismatch")
# Each warning, and the files in which it announces a difference.
ANNOUNCED = {
    r"has \d+ optimizers, but the script": ".*",
    r"rest of that epoch is skipped": ".*",
    r"sees the initial value of (\w+)_(\d)": r"\1-\2-.*",
}
# A finished run that is resumed with the same budget makes at least one more step before its `break`.
CONTINUES = "the loop continues now"


class Verdict(NamedTuple):
    """A trial's outcome: `same`, `warned`, `refused` or `wrong`."""

    outcome: str
    detail: str = ""


def trial(case, folder):
    last_step = case.earlier_steps + case.stage_steps
    calm = _run(case, folder / "calm", last_step)
    if calm.code != 0:
        return _failed(calm)
    final = load_file(calm.folder / "weights.safetensors")
    if keys := _different(final, _kept(calm)["model-0"]):
        return Verdict("wrong", f"the final weights are not the model's state dict: {keys}")
    if case.fault in ("resume", "longer"):
        first = calm if case.fault == "resume" else _run(case, folder / "short", case.fault_step)
        saved = sorted(first.folder.glob("checkpoints/*/checkpoint.json"))
        if first.code != 0 or not saved:
            return _failed(first)
        disturbed = _run(case, folder / "disturbed", last_step, "--resume", str(saved[0].parent))
    else:
        disturbed = _run(case, folder / "disturbed", last_step, is_armed=True)
        assert not (folder / "disturbed/armed").exists(), disturbed.output
    if disturbed.code != 0:
        return _failed(disturbed)
    return _compared(calm, disturbed, was_finished=case.fault_step == last_step)


def _compared(calm, disturbed, was_finished):
    expected = _kept(calm)
    found = _kept(disturbed)
    different = {name: keys for name in expected if (keys := _different(expected[name], found.get(name, {})))}
    warnings = "\n".join(disturbed.result["warnings"])
    patterns = ANNOUNCED | ({CONTINUES: ".*"} if was_finished else {})
    excused = [match.expand(files) for warning, files in patterns.items() for match in re.finditer(warning, warnings)]
    if silent := {name: keys for name, keys in different.items() if not any(re.match(each, name) for each in excused)}:
        return Verdict("wrong", f"these differ silently: {silent}\n{disturbed.output}")
    return Verdict("warned" if different else "same", warnings)


def _failed(run):
    assert (run.folder / "result.json").exists(), run.output
    error = run.result.get("error") or {}
    return Verdict("refused", error["message"]) if error.get("kind") in REFUSALS else Verdict("wrong", run.output)


def _run(case, folder, last_step, *options, is_armed=False):
    folder.mkdir(parents=True)
    if is_armed:
        (folder / "armed").touch()
    # A save is skipped while another is being written, so only the first is certain.
    every = case.fault_step if case.fault in ("resume", "longer") else case.checkpoint_every
    checkpoint = {"everySteps": every * (1 + case.critic), "keep": 50}
    is_one_pod = case.reduces_in_pod and case.topology != "AllReduce"
    pod = {"workers": 1, "processes": 2, "parameterServer": {"reduceInPod": True}} if is_one_pod else {}
    manifest = runs.manifest(["python", "train.py", str(last_step)], case.topology, checkpoint=checkpoint, **pod)
    command = runs.command(runs.write(folder, case.source(), manifest), folder / "run", *options)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(command, cwd=folder, env=runs.environment(), timeout=runs.LONGEST_SECONDS, **pipes)
    return runs.Outcome(done.returncode, done.stdout, folder / "run")


def _kept(run):
    files = [*run.folder.parent.glob("*.safetensors"), *run.folder.glob("weights*.safetensors")]
    return {file.stem: load_file(file) for file in files}


def _different(one, other):
    shared = one.keys() & other.keys()
    return sorted(one.keys() ^ other.keys()) or sorted(key for key in shared if not torch.equal(one[key], other[key]))
