"""The doctor's training script: `python -m paceline.doctor.worker`."""

import argparse
import os
from collections.abc import Iterator

import torch

import paceline
from paceline.doctor import collectives, machine, torch_trials
from paceline.doctor.findings import CheckRow, merged
from paceline.doctor.trial import DeviceLoad, Trial
from paceline_core.lifecycle.launch import ProcessSettings

HALF_STEPS = 10  # In bfloat16.


def examine(launch: ProcessSettings, checks_machine: bool, slowed: int | None = None) -> Iterator[CheckRow]:
    """Run the checks and test trainings, and yield each finding.

    Every worker must call this, and all get the same findings.
    """
    device = machine.own_device()
    if checks_machine:
        by_worker = paceline.all_gather([finding.to_line() for finding in machine.check(device)])
        yield from merged([list(filter(None, map(CheckRow.from_line, lines))) for lines in by_worker])
    load = DeviceLoad(device) if launch.ordinal == slowed else None
    trials = {launch.spec.mode: Trial(device)}
    if launch.spec.knobs.local is None:
        trials[f"{launch.spec.mode} bfloat16"] = Trial(device, torch.bfloat16, HALF_STEPS)
    for check, trial in trials.items():
        if load is not None:
            trial.model[1].register_forward_hook(load.queue)
        trial.train(*paceline.distribute(trial.model, trial.optimizer()))
        yield trial.compare(check)
    if checks_machine and launch.spec.ring and launch.world_size > 1:
        yield from collectives.check(device, machine.is_refused_by_nccl(launch))


def main() -> None:
    """Run the checks, and print the findings on worker 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machine", action="store_true", help="also check the devices and the collectives")
    parser.add_argument("--slowed", type=int, metavar="RANK", help="the worker whose device gets extra work")
    parser.add_argument("--trial", choices=torch_trials.TRIALS, help="train with torch's own process group instead")
    options = parser.parse_args()
    launch = ProcessSettings.from_environment(os.environ)
    if launch is None:
        parser.error("this script is started by `paceline doctor`")
    if options.trial:
        findings = iter([torch_trials.run(options.trial, launch)])
    else:
        findings = examine(launch, options.machine, options.slowed)
    for finding in findings:
        if launch.ordinal == 0:
            print(finding.to_line())


if __name__ == "__main__":
    main()
