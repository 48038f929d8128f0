"""Run the checks of `paceline doctor` in order, show their progress, and print the table of findings."""

import os
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from paceline.base.terminal import standard_streams
from paceline.cli.doctor import bug_report, local_runs
from paceline.doctor.findings import CheckRow, Grade, table, verdict
from paceline.launch import startup
from paceline.launch.local.gpus import gpus
from paceline_core.errors import SpecError
from paceline_core.lifecycle import command_variables, devices
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.modes import WITHOUT_SERVERS

LEAST_WORKERS = 2
MOST_WORKERS = 64
FAILED = 1


class Examination:
    """The findings of one `paceline doctor`."""

    def __init__(self) -> None:
        self.findings: list[CheckRow] = []
        self.logs: dict[str, Path] = {}  # The log folder of each failed run, by its check.
        self._start = time.monotonic()

    @property
    def failures(self) -> int:
        """Return the number of checks that have failed."""
        return sum(finding.result is Grade.FAILED for finding in self.findings)

    def show(self, text: str) -> None:
        """Show a line of progress on standard error, so that standard output holds only the table."""
        standard_streams.say(f"[{time.monotonic() - self._start:3.0f} s] {text}")

    def add(self, finding: CheckRow) -> None:
        """Record a finding."""
        self.findings.append(finding)
        self.show(f"  {finding.check}: {finding.result}")

    def check_this_machine(self, workers: int, checks_machine: bool) -> None:
        """Run each of the doctor's test trainings with `workers` processes on this machine, and record the findings."""
        has_ring_failed = False
        for number, training in enumerate(local_runs.TRAININGS, start=1):
            self.show(f"{number} of {len(local_runs.TRAININGS)}: {training.name}, training on {workers} workers")
            if has_ring_failed and training.mode.ring:  # It would wait for the same timeout.
                self.add(CheckRow(training.name, Grade.WARNING, f"not tested, because {local_runs.RING.name} failed"))
                continue
            is_first = training is local_runs.RING
            folder = local_runs.check(training, workers, checks_machine and is_first, self.add)
            if folder is not None:
                has_ring_failed |= is_first
                self.logs[training.name] = folder / "logs"
                self.show(f"  its logs are in {folder / 'logs'}")

    def check_cluster(self, launch: ProcessSettings) -> None:
        """Run the checks that involve all workers of this training, and then the local checks in worker 0's pod."""
        from paceline.doctor.worker import examine  # Imported late, because it needs torch.

        self.show(f"checking the {launch.world_size} workers of {launch.training}")
        try:
            for finding in examine(launch, checks_machine=True):
                is_training = finding.check.startswith(launch.spec.mode)
                self.add(replace(finding, check=f"{finding.check} across pods") if is_training else finding)
        except Exception as error:
            self.add(verdict("run across pods", False, f"{type(error).__name__}: {error}"))
            raise  # The training's status then names it too.
        if launch.ordinal == 0:
            os.environ.update(pod_gpus(launch, os.environ))
            _forget_worker_variables()
            self.check_this_machine(LEAST_WORKERS, checks_machine=False)


def pod_gpus(launch: ProcessSettings, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that give each worker of a local run one of the pod's GPUs, if it has enough."""
    own = list(dict.fromkeys(filter(None, environment.get(devices.POD_DEVICES, "").split(","))))
    if launch.shares_gpu or len(own) < LEAST_WORKERS:
        return {}
    return {devices.CUDA_DEVICES: ",".join(own[:LEAST_WORKERS])}


def _forget_worker_variables() -> None:
    """Remove the environment variables that the launcher set for this worker, so that local runs do not get them."""
    paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    for name in (*command_variables.NAMES, "MASTER_ADDR", "MASTER_PORT", "PYTHONPATH"):
        os.environ.pop(name, None)
    if kept := [path for path in paths if path not in ("", os.path.dirname(startup.__file__))]:
        os.environ["PYTHONPATH"] = os.pathsep.join(kept)


def doctor(workers: int | None, report: Path | None = None) -> int:
    """Run all checks and return the exit code. If `report` is given, also write a bug report to that file.

    Raises SpecError, or KeyboardInterrupt after printing the table and writing the report.
    """
    launch = ProcessSettings.from_environment(os.environ)
    if launch is not None and not (launch.role is Role.WORKER and launch.spec.ring and workers is None):
        raise SpecError([f"as a training, the doctor needs topology {WITHOUT_SERVERS} and takes no --workers"])
    if workers is not None and not LEAST_WORKERS <= workers <= MOST_WORKERS:
        raise SpecError([f"--workers {workers}: must be from {LEAST_WORKERS} to {MOST_WORKERS}"])
    is_main = launch is None or launch.ordinal == 0
    if report is not None and is_main:
        bug_report.check_writable(report)
    environment = dict(os.environ)  # The checks in a pod remove variables.
    examination = Examination()
    try:
        if launch is None:
            examination.check_this_machine(workers or max(LEAST_WORKERS, len(gpus(os.environ))), checks_machine=True)
        else:
            examination.check_cluster(launch)
    except KeyboardInterrupt:
        examination.add(CheckRow("doctor", Grade.WARNING, "interrupted before all checks were made"))
        raise
    finally:
        print(f"\n{table(examination.findings)}\n", flush=True)
        if report is not None and is_main:
            bug_report.write(report, examination.findings, examination.logs, environment)
            examination.show(f"wrote {report}; it can name hosts and paths, so read it before you share it")
    if not is_main:
        return 0  # A failure here would stop worker 0, which has the same findings and more checks to make.
    examination.show(f"failed checks: {examination.failures}" if examination.failures else "no check failed")
    return FAILED if examination.failures else 0
