"""A run's environment: signals, nohup, proxies, concurrent starts and unwritable folders."""

import json
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from paceline import cli
from paceline.cli import commands
from paceline.launch.local.run_processes import Interrupts
from paceline_core.errors import SpecError
from tests.support.runs import Run, environment, manifest
from tests.support.trainer.runs import script


@pytest.fixture
def handlers() -> Iterator[None]:
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = [signal.getsignal(n) for n in numbers]
    yield
    for number, handler in zip(numbers, before, strict=True):
        signal.signal(number, handler)


def test_sighup_is_ignored_under_nohup(handlers: None) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with Interrupts() as interrupts:
        os.kill(os.getpid(), signal.SIGHUP)
        assert interrupts.count == 0
        os.kill(os.getpid(), signal.SIGTERM)
        assert interrupts.count == 1


def test_sighup_stops_a_run_gracefully_without_nohup(handlers: None) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    with Interrupts() as interrupts:
        os.kill(os.getpid(), signal.SIGHUP)
        os.kill(os.getpid(), signal.SIGHUP)  # the shell sends one, and the system another
        assert interrupts.count == 1
        assert not interrupts.twice(), "it ends in order"


def test_rapidly_repeated_signal_counts_once(handlers: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with Interrupts() as interrupts:
        for _ in range(3):  # as of `timeout`, which tells the process, and then its group
            os.kill(os.getpid(), signal.SIGTERM)
        assert (interrupts.count, interrupts.twice()) == (1, False)
        monkeypatch.setattr("paceline_core.lifecycle.limits.SAME_ORDER_SECONDS", 0.0)
        os.kill(os.getpid(), signal.SIGTERM)
        assert interrupts.twice()


def test_background_run_ignores_ctrl_c(handlers: None) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # as a shell does for `paceline run FILE &`
    with Interrupts() as interrupts:
        os.kill(os.getpid(), signal.SIGINT)
        assert interrupts.count == 0


def test_simultaneous_runs_get_distinct_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with ThreadPoolExecutor(40) as pool:
        folders = list(pool.map(lambda _: commands.new_folder("mine"), range(40)))
    assert len(set(folders)) == 40
    assert all(f.is_dir() and f.stat().st_mode & 0o777 == 0o700 for f in folders)


def test_rejected_run_leaves_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "training.yaml").write_text(yaml.safe_dump(manifest(["no-such-program"])))
    assert cli.main(["run", "training.yaml"]) == commands.BAD_INPUT
    assert not list(tmp_path.glob("runs/*"))


def test_unwritable_runs_folder_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").write_text("a file")
    with pytest.raises(SpecError, match=r"runs: cannot be written: .*; choose another folder with --run-dir"):
        commands.new_folder("mine")


@pytest.mark.slow
def test_http_proxy_is_bypassed_for_local_requests(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "https_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    outcome = run(script(60, 0.05), "-o", "json", workers=2)
    assert outcome.code == 0, outcome.output
    events = [json.loads(line) for line in outcome.output.splitlines() if line.startswith("{")]
    progress = [e for e in events if e["event"] == "progress"]
    assert not progress[0]["finished"], "asked for while it ran; the last one is read from status.json"
    assert [w["step"] for w in progress[-1]["workers"]] == [60, 60]


@pytest.mark.slow
def test_run_works_with_an_empty_environment(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(textwrap.dedent(script(5, 0)))
    (tmp_path / "training.yaml").write_text(yaml.safe_dump(manifest([sys.executable, "train.py"])))
    bare = {"PYTHONPATH": path} if (path := environment().get("PYTHONPATH")) else {}
    command = [sys.executable, "-m", "paceline.cli", "run", "training.yaml"]
    done = subprocess.run(command, cwd=tmp_path, env=bare, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert len(list(tmp_path.glob("runs/*/weights.safetensors"))) == 1
