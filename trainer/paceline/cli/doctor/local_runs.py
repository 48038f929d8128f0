"""Run the doctor's script on this machine, once in each kind of update mode and for each further check."""

import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from paceline.base import manifest
from paceline.doctor.findings import CAPTURE, COMPILED, DDP, FSDP2, RESUMING, CheckRow, Grade, verdict
from paceline.launch.local.display import Display
from paceline.launch.local.preflight import Request
from paceline.launch.local.run import run
from paceline_core.modes import MODES, Mode
from paceline_core.result import Failure
from paceline_core.result import Result as RunResult
from paceline_core.spec import API_VERSION, KIND, SERVERS_FIELD, Topology, is_ring
from paceline_core.status import Verdict
from paceline_core.strategies import STRATEGIES

SLOWED = 1  # The rank of the worker whose device is slowed.
WAIT_SECONDS = 120  # A broken network or driver shows as a wait, which this ends.
BUCKET_MIB = 0.004  # The doctor's small model then has several buckets.
CHECKPOINT_STEPS = 15


@dataclass(frozen=True)
class Training:
    """One test training of `paceline doctor`. `trial` is set if the training uses torch's own process group."""

    mode: Mode
    trial: str | None = None

    @property
    def name(self) -> str:
        """Return the name under which this training appears in the table of findings."""
        return self.trial or self.mode.name


RING = Training(next(mode for mode in MODES.values() if mode.ring))
# The ring comes first, since its run also checks the machine.
TRAININGS = (
    RING,
    Training(next(m for m in MODES.values() if not m.ring and m.knobs.local is None and m.knobs.waits_for_all)),
    Training(next(mode for mode in MODES.values() if mode.knobs.local is not None)),
    *(Training(RING.mode, trial) for trial in (DDP, FSDP2, *RESUMING, COMPILED, CAPTURE)),
)


class Collector(Display):
    """A display that collects the findings in a run's output, and records the run's error and straggler."""

    def __init__(self, found: Callable[[CheckRow], None]) -> None:
        self._found = found
        self.straggler: Verdict | None = None
        self.error = ""

    def lines(self, name: str, lines: Sequence[str]) -> None:
        """Call the `found` callback for each line of output that contains a finding."""
        del name
        for finding in filter(None, map(CheckRow.from_line, lines)):
            self._found(finding)

    def failure(self, failure: Failure) -> None:
        """Record the failure that ended the run."""
        self.error = f"{failure.replica}: {failure.message}"

    def result(self, result: RunResult) -> None:
        """Keep the straggler that the result names."""
        self.straggler = result.verdict


def check(training: Training, workers: int, checks_machine: bool, found: Callable[[CheckRow], None]) -> Path | None:
    """Run one test training, and pass its findings to `found`. Raises KeyboardInterrupt.

    Return the run folder if the run failed. Otherwise remove the folder and return None.
    """
    is_slowed = training.mode.knobs.local is None and training.trial is None
    arguments = [*(["--machine"] if checks_machine else []), *([f"--slowed={SLOWED}"] if is_slowed else [])]
    text = yaml.safe_dump(_manifest(training, workers, arguments))
    collector = Collector(found)
    with tempfile.TemporaryDirectory(prefix="paceline-doctor-") as name:
        file = Path(name, "doctor.yaml")
        folder = Path(name, "run")
        code = run(Request(file, text, manifest.one(text, file), folder), collector)
        if code and not collector.error:
            raise KeyboardInterrupt
        if code:
            # A machine that cannot compile or capture still trains the scripts that do neither.
            result = Grade.WARNING if training.trial in (COMPILED, CAPTURE) else Grade.FAILED
            found(CheckRow(f"{training.name} run", result, collector.error))
            return folder.rename(tempfile.mkdtemp(prefix="paceline-doctor-"))
    if is_slowed:
        found(check_straggler(training.name, collector.straggler))
    return None


def check_straggler(mode: str, named: Verdict | None) -> CheckRow:
    """Return a finding that says whether the run identified the deliberately slowed worker as its straggler."""
    name = f"{mode} straggler"
    if named is None or named.worker != SLOWED:
        other = "nobody" if named is None else f"worker-{named.worker}"
        return verdict(name, False, f"worker-{SLOWED} was slowed, but {other} is named; is the machine busy?")
    lag = f"{named.lag_seconds * 1e3:.0f} ms per step"
    return verdict(name, True, f"the slowed device of worker-{SLOWED} is named: {lag}, cause: {named.cause}")


def _manifest(training: Training, workers: int, arguments: list[str]) -> dict[str, Any]:
    mode = training.mode
    if training.trial is not None:
        arguments = [*arguments, f"--trial={training.trial}"]
    container = {"name": "trainer", "command": [sys.executable, "-P", "-m", "paceline.doctor.worker", *arguments]}
    spec: dict[str, Any] = {
        "topology": next(str(topology) for topology in Topology if is_ring(topology) == mode.ring),
        "workers": {"replicas": workers, "template": {"spec": {"containers": [container]}}},
        "gradients": {"timeoutSeconds": WAIT_SECONDS, "bucketMib": BUCKET_MIB},
        "runPolicy": {"backoffLimit": 0, "startTimeoutSeconds": WAIT_SECONDS},
    }
    if training.trial in RESUMING:
        spec["checkpoint"] = {"everySteps": CHECKPOINT_STEPS}
        spec["runPolicy"]["backoffLimit"] = 1
    if not mode.ring:
        # With one local step of SGD, the mean of the workers' weights equals a step on their mean gradient.
        settings = {} if mode.knobs.local is None else {STRATEGIES[mode.name].field: {"steps": 1}}
        spec[SERVERS_FIELD] = {"strategy": mode.name, **settings}
    return {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "doctor"}, "spec": spec}
