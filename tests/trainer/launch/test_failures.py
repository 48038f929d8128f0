"""Exit codes and error messages for bad input and failing scripts."""

import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from paceline.launch.local import preflight
from paceline.launch.local.replica import Replica, Start
from paceline_core.modes import either
from paceline_core.spec import DistributedTraining
from tests.support.runs import Run, command, environment, manifest, write
from tests.support.trainer.failures import SCRIPT, with_line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("raise RuntimeError('broken at import')", "RuntimeError: broken at import"),
        (with_line("STEP", "if step == 10: raise KeyError('at ten')"), "KeyError: 'at ten'"),
        (
            with_line("STEP", "if paceline.rank() == 1 and step == 3: raise ValueError('only me')"),
            "worker-1: ValueError: only me",
        ),
        (
            with_line("STEP", "if paceline.rank() == 1 and step == 3: import os; os.kill(os.getpid(), 9)"),
            "worker-1: was killed by signal SIGKILL",
        ),
        ("import time; print('hello'); time.sleep(1)", "exited without calling paceline.distribute()"),
        (
            with_line("AFTER", "paceline.distribute(model, optimizer)"),
            "UsageError: paceline.distribute() was already called",
        ),
        (
            with_line(
                "SETUP",
                "if paceline.rank() == 1: model = torch.nn.Linear(5, 2); optimizer = torch.optim.SGD(model.parameters(), lr=0.01)",
            ),
            "ModelMismatch: worker-1 trains a different model from worker-0: parameters: weight [2, 5] float32 instead of weight [2, 4] float32",
        ),
        (
            with_line("SETUP", "if paceline.rank() == 1: model = torch.nn.Sequential(model)"),
            "ModelMismatch: worker-1 trains a different model from worker-0: parameters: 0.weight [2, 4] float32 instead of weight [2, 4] float32",
        ),
        (
            with_line("SETUP", "optimizer = torch.optim.Adafactor(model.parameters())"),
            "Adafactor cannot run on a parameter server",
        ),
        (
            with_line("SETUP", "optimizer = torch.optim.Adam(model.parameters(), differentiable=True)"),
            "differentiable=True cannot run on a parameter server",
        ),
    ],
)
def test_failing_script_is_reported_with_its_error(run: Run, script: str, message: str) -> None:
    outcome = run(script)
    assert outcome.code == 1, outcome.output
    assert message in outcome.output
    assert outcome.result["result"] == "Failed"
    assert message.rpartition(": ")[2] in outcome.result["error"]["message"]


@pytest.mark.slow
def test_crashed_all_reduce_worker_is_named(run: Run) -> None:
    script = with_line("STEP", "if paceline.rank() == 1 and step == 3: raise ValueError('only me')")
    outcome = run(script, strategy="AllReduce")
    assert outcome.code == 1
    assert "worker-1: ValueError: only me" in outcome.output


@pytest.mark.slow
def test_exceeded_deadline_fails_the_run(run: Run) -> None:
    outcome = run(with_line("STEP", "import time; time.sleep(60)"), runPolicy={"activeDeadlineSeconds": 4})
    assert outcome.code == 1
    assert "spec.runPolicy.activeDeadlineSeconds, 4 s" in outcome.output


# Worker 1 stops for good, and worker 2 comes later than worker 0, but in time.
SILENT_AND_LATE = """
import os, threading, time
def take_turns():
    if paceline.rank() == 0: open("first", "w").close()
    if paceline.rank() == 1: threading.Event().wait()
    while not os.path.exists("first"): time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "what"), [("Synchronous", "which sent nothing"), ("AllReduce", "which did not finish step 4")]
)
def test_timeout_names_the_silent_worker(run: Run, strategy: str, what: str) -> None:
    script = SILENT_AND_LATE + with_line("STEP", "if step == 3: take_turns()")
    outcome = run(script, strategy=strategy, workers=3, gradients={"timeoutSeconds": 4})
    assert outcome.code == 1
    assert f"PeerLost: waited 4 s (spec.gradients.timeoutSeconds) for worker-1, {what}" in outcome.output
    assert (
        outcome.result["error"]["message"]
        == f"PeerLost: waited 4 s (spec.gradients.timeoutSeconds) for worker-1, {what}"
    )


LATE = """
import os, threading, torch, paceline
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
if os.environ["PACELINE_ORDINAL"] == "1": threading.Event().wait()
paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_start_timeout_names_the_missing_worker(run: Run, strategy: str) -> None:
    outcome = run(LATE, strategy=strategy, runPolicy={"startTimeoutSeconds": 6})
    assert outcome.code == 1
    assert (
        "PeerLost: waited 6 s (spec.runPolicy.startTimeoutSeconds) for worker-1" in outcome.result["error"]["message"]
    )
    assert "-0] Traceback" not in outcome.output.replace("worker-0", "")


@pytest.mark.slow
def test_all_reduce_worker_that_leaves_early_is_named(run: Run) -> None:
    outcome = run(with_line("STEP", "if paceline.rank() == 1 and step == 3: break"), strategy="AllReduce", workers=3)
    assert outcome.code == 1
    assert "PeerLost: worker-1 left before step 4" in outcome.result["error"]["message"]


# Worker 1 comes only when worker 0 has been ready for longer than the gradients' timeout.
OUTLASTS_GRADIENT_TIMEOUT = """
import os, time
if paceline.rank() == 0: open("ready", "w").close()
while paceline.rank() and not (os.path.exists("ready") and time.time() > os.path.getmtime("ready") + 5): time.sleep(0.05)
"""


@pytest.mark.slow
def test_all_reduce_workers_may_start_at_different_times(run: Run) -> None:
    script = with_line("SETUP", OUTLASTS_GRADIENT_TIMEOUT)
    outcome = run(script, strategy="AllReduce", gradients={"timeoutSeconds": 3})
    assert outcome.code == 0, outcome.output


def refused(tmp_path: Path, *arguments: str, cmd: list[str] | None = None, **spec: object) -> str:
    file = write(tmp_path, SCRIPT, manifest(cmd or ["python", "train.py"], **spec))  # type: ignore[arg-type]
    done = subprocess.run(
        command(file, tmp_path / "run", *arguments),
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert done.returncode == 2, done.stdout + done.stderr
    assert done.stdout == ""
    return done.stderr


@pytest.mark.parametrize(
    ("arguments", "spec", "message"),
    [
        ([], {"cmd": ["python", "missing.py"]}, "there is no script 'missing.py'"),
        ([], {"cmd": ["python", "-m", "no.such.module"]}, "there is no module 'no.such.module'"),
        ([], {"cmd": ["pythno", "train.py"]}, "there is no program 'pythno'"),
        ([], {"topology": "Ring"}, "training.yaml:14: spec.topology: 'Ring' is not allowed"),
        ([], {"wrokers": 1}, "unknown field; did you mean `workers`?"),
        ([], {"workers": 0}, "spec.workers.replicas: 0 is not allowed"),
        ([], {"checkpoint": {}}, "has no interval: set everySteps, everySeconds or both"),
        ([], {"runPolicy": {"suspend": True}}, "the training is suspended"),
        (["--slow", "worker-7=30ms"], {}, "there are only 2 workers"),
        (["--slow", "worker-1=fast"], {}, "not a slowdown"),
        (["--slow", "ps-0=1s"], {}, "expected a worker and a slowdown"),
        (["--replay", "nothing"], {"strategy": "Asynchronous"}, "is not a run folder"),
        (["--replay", "nothing"], {}, f"only {either(lambda mode: mode.knobs.order_matters)} runs need it"),
        (["--port", "70000"], {}, "70000 is not a port"),
    ],
)
def test_bad_input_is_refused_before_anything_starts(
    tmp_path: Path, arguments: list[str], spec: dict[str, object], message: str
) -> None:
    assert message in refused(tmp_path, *arguments, **spec)


@pytest.mark.parametrize(
    ("cmd", "mode", "message"),
    [
        (
            ["train.sh"],
            0o755,
            "there is no program 'train.sh' on PATH; for the one in the working directory, use './train.sh'",
        ),
        (["./train.sh"], 0o644, "'./train.sh' is not executable: chmod +x it, or put its interpreter first"),
        (["./gone.sh"], 0o755, "there is no program './gone.sh'"),
        (["./logs"], 0o755, "'./logs' is a folder"),
    ],
)
def test_non_executable_program_is_rejected(tmp_path: Path, cmd: list[str], mode: int, message: str) -> None:
    (tmp_path / "train.sh").write_text("#!/bin/sh\necho started\n")
    (tmp_path / "train.sh").chmod(mode)
    (tmp_path / "logs").mkdir()
    assert message in refused(tmp_path, cmd=cmd)


def test_program_is_searched_on_the_manifests_path(tmp_path: Path) -> None:
    document = manifest(["only-here"], workers=1)
    container = document["spec"]["workers"]["template"]["spec"]["containers"][0]
    container["env"] = [{"name": "PATH", "value": "bin:/usr/bin"}]
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/only-here").write_text("#!/bin/sh\necho started\nexit 5\n")
    (tmp_path / "bin/only-here").chmod(0o755)
    done = subprocess.run(
        command(write(tmp_path, SCRIPT, document), tmp_path / "run"),
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "[worker-0] started" in done.stdout, done.stderr
    assert "worker-0: exited with code 5" in done.stdout


@pytest.mark.parametrize(
    ("text", "message"), [("echo started", "Exec format error"), ("#!/no/such/shell", "No such file or directory")]
)
def test_exec_failure_is_reported_as_bad_input(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "train.sh").write_text(text)
    (tmp_path / "train.sh").chmod(0o755)
    file = write(tmp_path, SCRIPT, manifest(["./train.sh"]))
    done = subprocess.run(
        command(file, tmp_path / "run"), cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 2
    assert f"'./train.sh' cannot be run: {message}" in done.stdout
    assert "Traceback" not in done.stdout + done.stderr


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert f"--port: port {port} is in use" in refused(tmp_path, "--port", str(port))
        assert list((tmp_path / "run").iterdir()) == [], "nothing has begun, and the same folder can be given again"


def test_uncreatable_run_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "run").write_text("a file")
    assert "--run-dir" in refused(tmp_path)


def test_cluster_only_fields_are_listed() -> None:
    document = manifest(
        ["python", "train.py"], "AllReduce", allReduce={"template": {"spec": {"containers": [{"name": "server"}]}}}
    )
    document["spec"]["runPolicy"] = {"managedBy": "example.com/other"}
    training = DistributedTraining.model_validate(document)
    request = preflight.Request(Path("x.yaml"), "", training, Path("run"))
    assert preflight.cluster_only(request) == ["spec.runPolicy.managedBy", "spec.allReduce.template"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty"),
        ("[1, 2]", "should hold a DistributedTraining"),
        ("a: b: c", ":1: not valid YAML"),
        ("a:\n \tb: c", ":2: not valid YAML: the line is indented with a tab; use spaces"),
        ("kind: A\nkind: B", ":2: duplicate key `kind`"),
        ("\x00\x01", "not valid YAML"),
        ("kind: Pod", "kind: 'Pod' is not allowed"),
    ],
)
def test_validate_rejects_a_file_that_is_not_a_manifest(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "x.yaml"
    file.write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "paceline.cli", "validate", str(file), str(tmp_path / "gone.yaml")],
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert done.returncode == 2
    assert message in done.stderr
    assert "gone.yaml: there is no such file" in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs a mount namespace of its own, and so root")
@pytest.mark.parametrize(("size", "seconds"), [("4k", 600), ("40k", 3)], ids=["at once", "later"])
@pytest.mark.cluster
def test_full_disk_fails_the_run_with_a_clear_error(tmp_path: Path, size: str, seconds: int) -> None:
    """The run fails after waiting `seconds` for space, or immediately if it has not started yet."""
    file = write(tmp_path, with_line("STEP", "print('x' * 5000)"), manifest(["python", "train.py"], "AllReduce", 1))
    (tmp_path / "disk").mkdir()
    (tmp_path / "sitecustomize.py").write_text(
        f"import paceline.base.files.buffering_log as log; log.TIMEOUT_SECONDS = {seconds}"
    )
    ours = shlex.join(command(file, tmp_path / "disk/run"))
    mounted = f"mount -t tmpfs -o size={size} none {tmp_path}/disk && cd {tmp_path} && exec {ours}"
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", mounted],
        env=environment() | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 1, done.stdout
    assert "No space left on device" in done.stdout + done.stderr


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("for x in range(3) print(x)", "SyntaxError: invalid syntax"),
        ("if True:\nx = 1", "IndentationError: expected an indented block after 'if' statement on line 1"),
        ("print('SyntaxError: no'); raise SystemExit(1)", "exited with code 1"),
        (
            "import traceback\ntry: 1 / 0\nexcept ArithmeticError: traceback.print_exc()\nraise SystemExit(3)",
            "exited with code 3",
        ),
    ],
)
def test_failure_message_is_the_error_that_ended_the_script(tmp_path: Path, script: str, message: str) -> None:
    """A syntax error has no traceback, and a caught exception is not the cause."""
    (tmp_path / "train.py").write_text(script)
    start = Start("worker-0", [sys.executable, "train.py"], {}, tmp_path, tmp_path / "log", tmp_path / "failure", ())
    replica = Replica(start, lambda name, line: None)
    replica.process.wait(60)
    replica.output.drain(60)
    assert replica.end().message == message
