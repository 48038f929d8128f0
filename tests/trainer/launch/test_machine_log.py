"""machine.csv: what a run used of its machine, and how the report shows it."""

import csv
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pynvml
import pytest

from paceline.diagnosis.reports import machine
from paceline.launch.local import machine_log
from paceline.launch.local.machine_log import MachineLog
from tests.support.runs import eventually

BUSY = "import subprocess, sys\nsubprocess.run([sys.executable, '-c', 'x = bytearray(80 << 20)\\nwhile True: pass'])"


def rows(folder: Path, name: str) -> list[dict[str, str]]:
    file = folder / machine_log.FILE
    all_rows = list(csv.DictReader(file.read_text().splitlines())) if file.exists() else []
    return [row for row in all_rows if row["name"] == name]


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="machine: no /proc")
def test_process_usage_includes_its_children(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_log, "SAMPLE_SECONDS", 0.05)
    log = MachineLog(tmp_path)
    with subprocess.Popen([sys.executable, "-c", BUSY], process_group=0) as process:
        try:

            def seen() -> bool:
                log.sample({"worker-0": process.pid, "gone": 2**22 + 1})
                newest = rows(tmp_path, "worker-0")[-1:]
                return bool(newest) and float(newest[0]["processors"]) > 0.2 and int(newest[0]["memory"]) > 80 << 20

            eventually(seen)
        finally:
            os.killpg(process.pid, 9)
    assert rows(tmp_path, "gone") == []
    assert rows(tmp_path, machine_log.MACHINE)
    section = machine.section(tmp_path, time.time() - 100, 100.0)
    assert section is not None
    assert [chart.caption.split(",")[0] for chart in section.charts] == [
        "CPU cores in use; for a GPU the fraction of time it was busy",
        "Memory",
        "Network traffic of the whole machine",
    ]


def test_unwritable_machine_log_is_ignored() -> None:
    log = MachineLog(Path("/proc/none"))
    log.sample({"worker-0": os.getpid()})


@pytest.mark.parametrize("fails", ["nvmlInit", "nvmlDeviceGetCount", "nvmlDeviceGetUtilizationRates"])
def test_nvml_errors_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: str) -> None:
    """The thread that samples the GPUs also polls the run's status, so it must survive."""

    def broken(*_: Any) -> None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_GPU_IS_LOST)

    for name, value in (("nvmlInit", None), ("nvmlDeviceGetCount", 1), ("nvmlDeviceGetHandleByIndex", "it")):
        monkeypatch.setattr(pynvml, name, lambda *_, value=value: value)
    monkeypatch.setattr(pynvml, fails, broken)
    MachineLog(tmp_path).sample({})
    assert rows(tmp_path, "gpu-0") == []


@pytest.mark.skipif(not machine_log._gpus(), reason="machine: no GPU")
def test_gpu_memory_is_logged(tmp_path: Path) -> None:
    MachineLog(tmp_path).sample({})
    assert int(rows(tmp_path, "gpu-0")[0]["memory"]) > 0


def test_malformed_machine_log_rows_are_skipped(tmp_path: Path) -> None:
    assert machine.section(tmp_path, 0.0, 10.0) is None
    (tmp_path / machine.FILE).write_text("time,name,processors,memory,network\n1,a,x,,\n2,b,1e99,,\n3,c,1.5,,\n4,d")
    section = machine.section(tmp_path, 0.0, 10.0)
    assert section is not None
    assert len(section.charts) == 1
    assert section.charts[0].legend == []
