"""`paceline doctor` passes on a healthy machine, and says what is wrong with another."""

import re
import resource
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from paceline.cli import main
from paceline.cli.doctor import bug_report, local_runs
from paceline.cli.doctor.command import pod_gpus
from paceline.doctor import machine
from paceline.doctor.findings import CheckRow, Grade, merged, table
from paceline.training.worker.gpu_driver import Driver
from paceline_core.lifecycle.launch import Role
from paceline_core.status import Verdict
from tests.support import simulated_device
from tests.support.inprocess import launch
from tests.support.runs import command, environment, manifest, write

DOCTOR = [sys.executable, "-P", "-m", "paceline.cli", "doctor"]
MACHINE = ["software", "driver", "device", "collectives", "bandwidth"]
TRAININGS = ["AllReduce", "AllReduce straggler", "Synchronous", "Synchronous straggler", "LocalSteps"]
TRAININGS += ["AllReduce bfloat16", "Synchronous bfloat16", "DDP", "FSDP2", "killed worker", "sharded resume"]


def rows(output: str, prefix: str = "") -> dict[str, tuple[str, str]]:
    lines = [line.removeprefix(prefix) for line in output.splitlines() if line.startswith(f"{prefix}| ")]
    cells = [[cell.strip() for cell in line.split("|")[1:4]] for line in lines[1:]]
    return {check: (result, detail) for check, result, detail in cells}


def assert_passed(findings: dict[str, tuple[str, str]], checks: list[str]) -> None:
    assert {check: findings[check][0] for check in checks} == dict.fromkeys(checks, "ok"), findings


@pytest.mark.slow
@pytest.mark.exclusive
def test_doctor_passes_on_cpus(tmp_path: Path) -> None:
    variables = environment() | {"CUDA_VISIBLE_DEVICES": "", "TMPDIR": str(tmp_path)}
    variables |= {"CXX": "missing", "FI_AUTH_KEY": "a b"}  # Generating code is slow, so only the sweep does it.
    arguments = [*DOCTOR, "--report", "report.md"]
    done = subprocess.run(arguments, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert_passed(rows(done.stdout), MACHINE + TRAININGS)
    assert "6 of 9: killed worker, training on 2 workers" in done.stderr
    assert re.match("resumed at step (15|30);", rows(done.stdout)["killed worker"][1])
    findings = rows((tmp_path / "report.md").read_text())
    assert findings == rows(done.stdout)
    assert re.match("resumed at step (15|30);", findings["sharded resume"][1])
    assert findings["torch.compile"][1].startswith("only traced, for lack of a compiler for cpu; 40 steps")
    assert findings["graph capture"] == ("warning", "not tested, because it needs a GPU for each worker")
    assert "FI_AUTH_KEY=(not shown)" in findings["settings"][1]
    assert list(tmp_path.glob("paceline-*")) == []


@pytest.mark.slow
@pytest.mark.exclusive
def test_doctor_passes_when_run_as_a_training(tmp_path: Path) -> None:
    file = write(tmp_path, "", manifest(DOCTOR, "AllReduce", workers=3))
    done = subprocess.run(
        command(file, tmp_path / "run"), env=environment(), capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stdout
    findings = rows(done.stdout, "[worker-0] ")
    assert_passed(findings, [*MACHINE, "AllReduce across pods", *TRAININGS, "torch.compile"])
    assert "on 3 workers" in findings["collectives"][1]


@pytest.mark.slow
def test_bad_network_setting_fails_all_reduce_and_keeps_logs(tmp_path: Path) -> None:
    variables = environment() | {"GLOO_SOCKET_IFNAME": "missing0", "TMPDIR": str(tmp_path)}
    variables.pop("GLOO_ENABLE_STORE_V2_API", None)  # An earlier test may have made a store in this process.
    done = subprocess.run(DOCTOR, env=variables, capture_output=True, text=True, timeout=280)
    findings = rows(done.stdout)
    assert done.returncode == 1
    assert findings["settings"] == ("ok", "GLOO_SOCKET_IFNAME=missing0 NCCL_SOCKET_IFNAME=lo")
    assert findings["AllReduce run"][0] == "FAILED"
    assert "missing0" in findings["AllReduce run"][1]
    assert findings["Synchronous"][0] == "ok"
    assert findings["DDP"] == ("warning", "not tested, because AllReduce failed")
    (log,) = tmp_path.glob("paceline-doctor-*/logs/worker-0.log")
    assert str(log.parent) in done.stderr


@pytest.mark.slow
def test_ctrl_c_prints_the_findings_so_far(tmp_path: Path) -> None:
    variables = environment() | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(DOCTOR, env=variables, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as doctor:
        assert doctor.stderr is not None
        assert any("device: ok" in line for line in doctor.stderr)
        doctor.send_signal(signal.SIGINT)
        output, errors = doctor.communicate(timeout=200)
    assert doctor.returncode == 130, errors
    assert rows(output)["device"][0] == "ok"
    assert "interrupted" in rows(output)["doctor"][1]
    assert list(tmp_path.glob("paceline-*")) == []


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("denied: hunter two, rank 1", "denied: (not shown), rank 1"),
        ("via https://me:hunter@proxy failed", "via (not shown) failed"),
        ("with hf_hunter0123456789", "with (not shown)"),
        ("NCCL_DEBUG=INFO password=hunter", "NCCL_DEBUG=INFO password=(not shown)"),
    ],
)
def test_report_hides_secrets_in_findings_and_logs(tmp_path: Path, text: str, shown: str) -> None:
    (tmp_path / "worker-0.log").write_text(text)
    report = tmp_path / "report.md"
    variables = {"API_TOKEN": "hunter two", "XDG_SESSION_ID": "1", "OTHER": "hunter"}
    bug_report.write(report, [CheckRow("DDP run", Grade.FAILED, text)], {"DDP": tmp_path}, variables)
    assert "hunter" not in report.read_text()
    assert report.read_text().endswith(f"| {shown} |\n\n## DDP: the end of worker-0.log\n\n    {shown}\n")


@pytest.mark.parametrize("name", [".", "missing/report.md"])
def test_unwritable_report_is_rejected_at_once(tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--report", str(tmp_path / name)]) == 2
    assert "name a file in a writable folder" in capsys.readouterr().err


@pytest.mark.parametrize("workers", ["1", "-3", "65"])
def test_invalid_worker_count_is_rejected(workers: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--workers", workers]) == 2
    assert "must be from 2 to 64" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("driver", "variables", "result"),
    [
        (Driver("13.2"), {}, Grade.OK),
        (Driver("13.2"), {"PACELINE_GPUS": "1"}, Grade.FAILED),
        (Driver("13.2", "535.1", 12, 1), {}, Grade.FAILED),
        (Driver("13.2", "535.1", 12, 1), {"CUDA_VISIBLE_DEVICES": ""}, Grade.OK),
    ],
)
def test_gpu_invisible_to_torch_fails_the_driver_check(
    driver: Driver, variables: dict[str, str], result: Grade
) -> None:
    assert machine.check_driver(torch.device("cpu"), driver, variables).result is result


@pytest.mark.parametrize(
    ("has_library", "locked", "text"),
    [(False, 0, "libibverbs1"), (True, 8 << 20, "only 8 MiB"), (True, resource.RLIM_INFINITY, "available")],
)
def test_rdma_check_reports_library_and_memory_limit(has_library: bool, locked: int, text: str) -> None:
    assert text in machine.check_rdma(has_library, locked).detail


@pytest.mark.parametrize(
    ("pod", "is_shared", "visible"),
    [("4,5,6", False, "4,5"), ("0,0", False, None), ("0,1", True, None), ("", False, None)],
)
def test_local_runs_in_a_pod_get_two_of_its_gpus(pod: str, is_shared: bool, visible: str | None) -> None:
    variables = pod_gpus(launch(Role.WORKER, shares_gpu=is_shared), {"PACELINE_POD_DEVICES": pod})
    assert variables.get("CUDA_VISIBLE_DEVICES") == visible


@pytest.mark.parametrize("named", [None, Verdict(0, 1.0, 0.1)])
def test_wrong_straggler_verdict_fails_the_check(named: Any) -> None:
    assert local_runs.check_straggler("mode", named).result is Grade.FAILED


def test_table_names_differing_workers_and_escapes_cells() -> None:
    same = CheckRow("software", Grade.OK, "1.0")
    good = CheckRow("driver", Grade.OK, "580")
    bad = CheckRow("driver", Grade.FAILED, "a | b\nc")
    assert table(merged([[good, same], [good, same], [bad, same]])).splitlines()[2:] == [
        "| driver   | ok     | worker 0-1: 580 |",
        r"| driver   | FAILED | worker 2: a \| b c |",
        "| software | ok     | 1.0 |",
    ]


@pytest.mark.slow
@pytest.mark.exclusive
def test_doctor_passes_on_the_simulated_device() -> None:
    variables = environment() | simulated_device.variables()
    done = subprocess.run(DOCTOR, env=variables, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    findings = rows(done.stdout)
    assert_passed(findings, MACHINE + TRAININGS)
    assert "simccl" in findings["collectives"][1]
    assert all("(sim)" in findings[check][1] for check in ("LocalSteps", "DDP", "FSDP2", "killed worker"))
