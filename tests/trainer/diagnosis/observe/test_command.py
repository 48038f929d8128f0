"""`paceline observe` with real processes: it diagnoses a job, and whatever happens, does not change it."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from paceline.cli import main
from paceline.launch.local.ports import unused_port
from tests.support.observed_jobs import TORCHRUN, children, observe, result, script, start
from tests.support.runs import eventually

pytestmark = pytest.mark.slow


def plain(folder, *words):
    return subprocess.run(words, cwd=folder, capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return plain(folder, *script(folder, "train()"))


RESTARTS = """
attempt, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
join(rank, 2, f"store-{attempt}")
def log_metrics(step):
    time.sleep(0.15 * rank)
if attempt == 0:
    train(40)
    sys.exit(1)
train(30, log_metrics)
dist.destroy_process_group()
"""


def test_slow_line_is_named_after_torchrun_restarts(tmp_path):
    words = script(tmp_path, RESTARTS)
    port = unused_port()
    _, errors = observe(tmp_path, *TORCHRUN, f"--master-port={port}", "--max-restarts=1", "--no-python", *words)
    outcome = result(tmp_path)
    assert (outcome["result"], outcome["observed_attempt"], outcome["version"]) == ("Succeeded", 2, 30)
    finding = outcome["findings"][0]
    assert (finding["workers"], finding["location"]["function"]) == ([1], "log_metrics")
    assert "worker-1 made the others wait" in errors


HANGS = """
def upload(step):
    while step == 3 and dist.get_rank() == 1 and not os.path.exists("continue"):
        time.sleep(0.1)
def rank(index):
    join(index, 2, f"store-{os.getppid()}")
    train(5, upload)
torch.multiprocessing.start_processes(rank, nprocs=2, start_method="fork")
"""


def test_hanging_rank_shows_its_stack_and_is_left_alone(tmp_path, capsys):
    words = script(tmp_path, HANGS)
    with start(tmp_path, *words, options=["--stall-seconds=1"]) as process:
        try:
            assert any("worker-1 has made no progress" in line for line in process.stderr)
            eventually(lambda: main(["stacks", str(tmp_path / "run")]) == 0 and "in upload" in capsys.readouterr().out)
        finally:
            (tmp_path / "continue").touch()
        output, _ = process.communicate()
    assert (process.returncode, result(tmp_path)["version"]) == (0, 5)
    # torch 2.8 prints a line for each rank, in any order and often interleaved.
    expected = plain(tmp_path, *words)
    assert (output.splitlines()[-2:], sorted(output)) == (expected.splitlines()[-2:], sorted(expected))


def test_streams_files_and_exit_code_pass_through(tmp_path):
    with (tmp_path / "inherited").open("w") as file:
        text = f'cat; echo "$0" >&2; echo open >/dev/fd/{file.fileno()}; exit 7'
        with start(tmp_path, "sh", "-c", text, "-- $(x)", setup="", pass_fds=[file.fileno()]) as process:
            output, errors = process.communicate("input")
    assert (process.returncode, output, (tmp_path / "inherited").read_text()) == (7, "input", "open\n")
    assert errors.startswith("-- $(x)\n\nFailed after")
    assert errors.splitlines()[-1].startswith("Failed: the command exited with code 7")
    assert observe(tmp_path, "true", setup="")[1].startswith("paceline: nothing was measured")


SIGNALS = """
import signal
wanted = {signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("ready", flush=True)
while True:
    print(signal.sigwait(wanted), flush=True)
"""


@pytest.mark.parametrize("last", [signal.SIGTERM, signal.SIGKILL])
def test_each_signal_arrives_once(tmp_path, last):
    setup = "from paceline.diagnosis.observe import wrapped_command; wrapped_command.WITNESS_SECONDS = 2"  # For a busy machine.
    with start(tmp_path, sys.executable, "-S", "-c", SIGNALS, setup=setup, start_new_session=True) as process:
        process.stdout.readline()
        eventually(lambda: len(children(process)) == 3)
        witness = children(process)[-1]
        os.killpg(process.pid, signal.SIGINT)
        assert int(process.stdout.readline()) == signal.SIGINT
        eventually(lambda: len({*children(process)} - {witness}) == 3)
        process.send_signal(signal.SIGUSR1)
        assert int(process.stdout.readline()) == signal.SIGUSR1
        process.send_signal(last)
        assert process.communicate()[0] == ""
    assert process.returncode == -last


MOUNTS = {"No space left on device": "size=4k", "Read-only file system": "ro"}


@pytest.mark.cluster  # It needs root.
@pytest.mark.parametrize("problem", MOUNTS)
def test_training_is_unharmed_by_a_full_or_read_only_folder(tmp_path, weights, problem):
    mount = f'mkdir run && mount -t tmpfs -o {MOUNTS[problem]} none run && {{ echo >run/filler; exec "$@"; }}'
    command = [sys.executable, "-m", "paceline.cli", "observe", "--run-dir=run", *script(tmp_path, "train()")]
    command = ["unshare", "--mount", "bash", "-c", mount, "bash", *command]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, weights), done.stderr
    assert f"continues without being measured, because {tmp_path}/run cannot be written: {problem}" in done.stderr


# Every Python process blocks forever when it touches the folder.
HANGING_FOLDER = """
import sys, threading
def hang(event, arguments):
    if event in ("open", "os.listdir", "os.mkdir") and str(arguments[0]).startswith(%r):
        threading.Event().wait()
sys.addaudithook(hang)
"""


def test_training_is_unharmed_by_a_hanging_folder(tmp_path, weights):
    (tmp_path / "sitecustomize.py").write_text(HANGING_FOLDER % str(tmp_path / "run"))
    setup = "from paceline.cli import observe_command; observe_command.END_SECONDS = 1"
    variables = os.environ | {"PYTHONPATH": str(tmp_path)}
    output, errors = observe(tmp_path, *script(tmp_path, "train()"), setup=setup, env=variables)
    assert output == weights
    assert "there is no summary, because run could not be read" in errors


def test_training_is_unharmed_by_a_crash_of_the_analysis(tmp_path, weights):
    with start(tmp_path, *script(tmp_path, "train(5, lambda step: step == 2 and input())")) as process:
        assert any("observing attempt 1" in line for line in process.stderr)
        family = [process.pid, *children(process)]
        assert not any(psutil.Process(pid).net_connections() for pid in family), "nothing listens"
        os.kill(family[2], signal.SIGKILL)  # The first child is the tests' template process.
        output, errors = process.communicate("\n")
    assert (process.returncode, output) == (0, weights)
    assert "the analysis ended with code -9" in errors


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "give the command that trains after --"),
        (["--", "train.py"], "put python or torchrun before train.py"),
        (["--metrics-port=70000", "true"], "must be between 1 and 65535"),
    ],
)
def test_bad_command_line_is_refused(capsys, words, message):
    assert main(["observe", *words]) == 2
    assert message in capsys.readouterr().err
