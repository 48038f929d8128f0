"""A run and its files survive an output that is full, closed, broken, slow or not UTF-8."""

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from paceline.launch.local import display
from paceline.launch.local.background_output import MAX_BYTES, SLOW, BackgroundOutput
from tests.support.run_builders import a_result, a_run, a_status
from tests.support.runs import command, environment, manifest, write
from tests.support.trainer.runs import script

pytestmark = pytest.mark.slow

FULL, CLOSED = "No space left on device", "Broken pipe"


@pytest.mark.parametrize(
    ("around", "message"),
    [
        ("{} >/dev/full 2>err", f"the output cannot be written: {FULL}; the run's files are in "),
        ("{} -o json 2>err | head -1", f"the output cannot be written: {CLOSED}; the run's files are in "),
        ("PYTHONIOENCODING=ascii {} >out 2>err", ""),
        ("{} <&- >&- 2>&-", None),
    ],
)
def test_run_survives_a_broken_stdout(tmp_path: Path, around: str, message: str | None) -> None:
    shown = script(8, 0) + "    print('\\u2192 step', step)\n"
    file = write(tmp_path, shown, manifest(["python", "train.py"], workers=1))
    line = around.format(" ".join(command(file, tmp_path / "run"))) + "; exit ${PIPESTATUS[0]}"
    done = subprocess.run(["bash", "-c", line], cwd=tmp_path, env=environment(), timeout=100, check=False)
    log = (tmp_path / "run/logs/worker-0.log").read_text(encoding="utf-8")
    assert done.returncode == 0, log
    assert [n for n in range(8) if f"→ step {n}" not in log] == []
    assert {"result.json", "weights.safetensors"} <= {f.name for f in (tmp_path / "run").iterdir()}
    if message is not None:
        error = (tmp_path / "err").read_text()
        assert error.startswith(message)
        assert error.count("\n") == bool(message)


def test_ctrl_c_ends_the_wait_for_a_blocked_reader() -> None:
    script = (
        "import signal, sys\n"
        "from paceline.launch.local.background_output import in_background\n"
        "with in_background(print):\n"
        "    signal.signal(signal.SIGINT, signal.SIG_IGN); print('x' * 500_000); print('printed', file=sys.stderr, flush=True)\n"
        "sys.exit(130)"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", script], stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stderr is not None
        assert process.stderr.readline() == "printed\n"
        while process.poll() is None:
            process.send_signal(signal.SIGINT)
            threading.Event().wait(0.05)
    assert process.returncode == 130


def test_run_continues_while_its_output_is_not_read(tmp_path: Path) -> None:
    """This happens with `less`, or with a terminal that was paused by Ctrl-S."""
    shown = script(3, 0) + "    print('x' * 100_000)\n"
    file = write(tmp_path, shown, manifest(["python", "train.py"], workers=1))
    words = command(file, tmp_path / "run")
    with subprocess.Popen(words, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE, text=True) as running:
        while not (tmp_path / "run/result.json").exists():
            assert running.poll() is None
            threading.Event().wait(0.1)
        out = running.communicate(timeout=60)[0]
    assert running.returncode == 0
    assert out.count("x" * 100_000) == 3
    assert "Succeeded" in out


@pytest.fixture
def notices() -> list[str]:
    return []


def test_unencodable_characters_are_escaped(notices: list[str]) -> None:
    reader, writer = os.pipe()
    output = BackgroundOutput(writer, "ascii", notices.append)
    print("a → b \udc80", file=output)
    output.finish()
    os.close(writer)
    with open(reader, "rb") as file:
        assert file.read() == b"a \\u2192 b \\udc80\n"
    assert notices == []


def test_slow_reader_gets_whole_lines_without_blocking(notices: list[str]) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)  # as some shells' children leave it
    output, text = BackgroundOutput(writer, "utf-8", notices.append), "x" * 9_999 + "\n"
    for _ in range(3 * MAX_BYTES // len(text)):
        output.write(text)
    assert notices == [SLOW]
    with open(reader) as file:
        got: list[str] = []
        thread = threading.Thread(target=lambda: got.append(file.read()))
        thread.start()
        output.finish()
        os.close(writer)
        thread.join()
    assert MAX_BYTES // 2 < len(got[0]) < 2 * MAX_BYTES
    assert set(got[0].splitlines(keepends=True)) == {text}


def test_broken_output_is_reported_once(notices: list[str]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    output = BackgroundOutput(writer, "utf-8", notices.append)
    for _ in range(3):
        print("a line", file=output)
    output.finish()
    print("a line", file=output)
    os.close(writer)
    assert notices == [f"the output cannot be written: {CLOSED}"]


@pytest.mark.parametrize("words", ["top", "report", "trace", "validate manifest.yaml", "--help"])
@pytest.mark.parametrize(
    ("around", "code", "error"),
    [
        ("{} >/dev/full", 1, f"standard output cannot be written: {FULL}\n"),
        ("{} | true", 1, ""),
        ("{} >&-", 0, ""),
    ],
    ids=["full", "pipe", "closed"],
)
def test_commands_handle_broken_stdout_without_a_traceback(
    words: str, around: str, code: int, error: str, tmp_path: Path
) -> None:
    run_status = a_status()
    a_run(tmp_path / "run", result=a_result(run_status), status=run_status)
    (tmp_path / "run/traces").mkdir(exist_ok=True)
    given = words + (" run" if words.split()[0] in ("top", "report", "trace") else "")
    started = f"sleep 0.3; exec {sys.executable} -m paceline.cli {given.replace('manifest', 'run/manifest')}"
    line = around.format(f"bash -c '{started}'") + "; exit ${PIPESTATUS[0]}"
    done = subprocess.run(
        ["bash", "-c", line], cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=60, check=False
    )
    if words == "trace":  # this run has none: that is what is said
        assert (done.returncode, "Traceback" in done.stderr) == (2, False)
    else:
        assert (done.returncode, done.stderr) == (code, error)


def test_startup_timer_resets_when_processes_restart(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = iter([0.0, 4.0, 200.0, 200.0, 207.0])
    monkeypatch.setattr(display, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    shown = display.TextDisplay()
    shown.waits()
    shown.progress({})  # they have answered
    shown.waits()
    shown.waits()
    waited = [line for line in capsys.readouterr().out.splitlines() if "importing" in line]
    assert waited == [f"importing torch ({seconds} s)" for seconds in (4, 0, 7)]
