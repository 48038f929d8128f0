"""An observed job gets the right outcome, and a failed one its explanation."""

import errno
import os
import signal
import subprocess
import sys

import msgspec
import pytest

from paceline.base.files import bounded_reading
from paceline.cli import main
from paceline.diagnosis.observe import analysis as analysis_module
from paceline.diagnosis.observe import ends, outcome
from paceline.diagnosis.observe.exception_notes import Note, StepNote
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.launch.local.ports import unused_port
from paceline_core.failures.process import Process
from paceline_core.failures.states import Idle, ProcessEnd
from tests.support.observed_jobs import TORCHRUN, record, result, script, start, write_ranks
from tests.trainer.diagnosis.observe.test_analysis import FIRST, SECOND, analysis, top

LOST = LogEntry(is_last=True, end=ProcessEnd(1, "RuntimeError", is_victim=True))


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(analysis_module, "END_SECONDS", 0.1)
    monkeypatch.setattr(analysis_module, "EARLY_PERIOD", 0.01)


@pytest.mark.parametrize("order", [(FIRST, SECOND), (SECOND, FIRST)])
@pytest.mark.parametrize(
    ("ending", "phase", "message"),
    [
        ((0,), "Succeeded", ""),
        ((3,), "Failed", "worker-1 exited with code 3"),
        ((139,), "Failed", "worker-1 was killed by signal SIGSEGV"),
        ((1, signal.SIGTERM), "Interrupted", ""),
        ((0, signal.SIGTERM), "Interrupted", ""),
    ],
)
def test_outcome_combines_the_ends_of_all_commands(tmp_path, capsys, order, ending, phase, message):
    write_ranks(tmp_path, FIRST, [0], 2)
    write_ranks(tmp_path, SECOND, [1], 2)
    for observer in order:
        analysis(tmp_path, observer).finish(*(ending if observer == SECOND else (0,)))
    snapshot = top(tmp_path, capsys)
    assert (snapshot["phase"], snapshot["message"].partition(" (")[0]) == (phase, message)


@pytest.mark.parametrize(
    ("seconds", "message"), [(32, "worker-1 had made no progress for 32 s, at train.py:23"), (4, None)]
)
def test_job_that_is_interrupted_before_a_stall_says_where_it_stood(seconds, message):
    ranks = {
        0: Process(0, idle=Idle(seconds, True, "train.py:9")),
        1: Process(1, idle=Idle(seconds, False, "train.py:23")),
    }
    commands = {FIRST: ends.CommandEnd(130, signal.SIGINT)}
    ended, explanation = outcome.conclude(ranks, {0: FIRST, 1: FIRST}, commands)
    assert (ended, explanation and explanation.message) == ("Interrupted", message)


def test_job_counts_as_failed_although_the_scheduler_stops_the_other_ranks(tmp_path):
    write_ranks(tmp_path, FIRST, [0], 2, ends=False)
    write_ranks(tmp_path, SECOND, [1], 2, ends=False)
    analysis(tmp_path, SECOND).finish(137)
    outcome = analysis(tmp_path).finish(143, signal.SIGTERM).to_json()
    assert (outcome["result"], outcome["explanation"]["workers"]) == ("Failed", (1,))


def test_silent_node_is_named_also_after_its_victims_time_out(tmp_path, capsys):
    writers = write_ranks(tmp_path, FIRST, [0, 1], 4, ends=False)
    write_ranks(tmp_path, SECOND, [2, 3], 4, ends=False)
    following = analysis(tmp_path)
    following.poll(0)
    for now, last in ((400, LogEntry(idle=IdleReport(400, 400, (), True))), (407, LogEntry()), (414, LOST)):
        for writer in writers:
            writer.append([last])
        following.poll(now)
    found = following.finish(1).to_json()["explanation"]
    assert (found["cause"], found["workers"], found["nodes"]) == ("hang", (2, 3), ("node-1",))
    assert "is over" not in capsys.readouterr().err


GLOO = "  what():  [enforce fail at gloo/transport/tcp/pair.cc:456] op.preamble.length <= op.nbytes. 8 vs 4\n"


@pytest.mark.parametrize(
    ("code", "earlier", "printed", "cause", "workers", "words"),
    [
        (134, "", GLOO, "mismatch", (), "worker-0 aborted (SIGABRT) (after step 64): gloo received data of another size"),
        (134, GLOO, "", "signal", (0,), "worker-0 aborted (SIGABRT) (after step 64); its last output may say why"),
        (139, "", "", "signal", (0,), "worker-0 was killed by signal SIGSEGV"),
        (137, "", "", "unknown", (), "the command exited with code 137"),
    ],
    ids=["mismatch", "an earlier job's text", "segmentation fault", "Lightning may have killed it"],
)  # fmt: skip
def test_signal_of_a_rank_that_starts_the_others_is_explained(tmp_path, code, earlier, printed, cause, workers, words):
    (tmp_path / "log").write_text(earlier + printed)
    errors = str(tmp_path / "log"), len(earlier)
    notes = [Note(rank, ProcessEnd(), pid=11 + rank, step=64, parent=10 + rank, errors=errors) for rank in (0, 1)]
    (tmp_path / "notes").write_bytes(msgspec.json.Encoder().encode_lines(notes))
    command = ends.of_command(Settings(str(tmp_path), FIRST, "job", 1, notes=str(tmp_path / "notes")), code, 0)
    ranks = {rank: Process(rank) for rank in (0, 1)}
    found = outcome.conclude(ranks, dict.fromkeys(ranks, FIRST), {FIRST: command}).explanation
    assert (found.cause, found.workers) == (cause, workers)
    assert found.message.startswith(words)


@pytest.mark.skipif(sys.platform != "linux", reason="machine: no /proc")
def test_abort_is_read_from_the_ranks_own_standard_error(tmp_path):
    settings = Settings(str(tmp_path), FIRST, "job", 1, notes=str(tmp_path / "notes"))
    usual = os.dup(2)
    with (tmp_path / "log").open("w") as log:
        os.dup2(log.fileno(), 2)
        try:
            StepNote(settings, 0, "")
        finally:
            os.dup2(usual, 2)
            os.close(usual)
        log.write(GLOO)
    assert ends.of_command(settings, 134, 0).ranks[0].symptom == "different_sizes"


def test_transient_folder_errors_lose_no_record_and_are_not_reported_as_a_hang(tmp_path, monkeypatch, capsys):
    def fail(*_):
        raise OSError(errno.ESTALE, "Stale file handle")

    (writer,) = write_ranks(tmp_path, FIRST, [0], 1, ends=False)
    following = analysis(tmp_path)
    following.poll(0)
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda file, data: patch.setattr(os, "write", fail) or write(file, data[:9]))
        with pytest.raises(OSError, match="Stale"):
            writer.append([record(0, [31]), record(0, [32])])
    following.poll(1000)
    assert top(tmp_path, capsys)["message"] == "the measurements of worker-0 have stopped"
    writer.append([record(0, [33]), LogEntry(is_last=True)])
    with monkeypatch.context() as patch:
        patch.setattr(bounded_reading, "open_regular", fail)
        following.poll(1001)
    assert following.finish(0).to_json()["workers"][0]["applied"] == 33


@pytest.mark.slow
@pytest.mark.real_start
@pytest.mark.parametrize(("line", "error"), [("import hunter2", "ModuleNotFoundError"), ("hunter2 = (", "SyntaxError")])
def test_early_error_is_explained_and_printed_as_usual(tmp_path, line, error):
    (tmp_path / "train.py").write_text(f"import os\n{line}")
    words = sys.executable, "train.py"
    usual = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True).stderr
    with start(tmp_path, *words, setup="") as process:
        errors = process.communicate()[1]
    message = f"worker-0 failed with {error} (at train.py:2, before the first step)"
    assert errors.startswith(f"{usual}\nFailed after")
    assert errors.endswith(f"Failed: {message}\n")
    assert not any("hunter2" in file.read_text() for file in (tmp_path / "run").rglob("*.*"))
    assert main(["report", str(tmp_path / "run"), "-o", str(tmp_path / "page")]) == 0
    assert message in (tmp_path / "page").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("os.kill(os.getpid(), 9)", "worker-1 was killed by signal SIGKILL"),
        pytest.param("{}['hunter2']", "worker-1 failed with KeyError (at train.py:", marks=pytest.mark.sweep),
    ],
)
def test_first_failure_under_torchrun_is_named(tmp_path, fault, words):
    text = f"join(int(os.environ['RANK']), 2)\ntrain(9, lambda step: step == 5 and dist.get_rank() and {fault})"
    port = unused_port()
    with start(tmp_path, *TORCHRUN, f"--master-port={port}", "--no-python", *script(tmp_path, text)) as process:
        errors = process.communicate()[1]
    assert errors.splitlines()[-1].startswith(f"Failed: {words}")
    assert result(tmp_path)["explanation"]["workers"] == [1]


HANGS = """
import datetime
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=16))
train(9, lambda step: step == 5 and dist.get_rank() and time.sleep(600))
"""


@pytest.mark.slow
def test_scripts_short_timeout_lowers_the_stall_limit(tmp_path):
    port = unused_port()
    with start(tmp_path, *TORCHRUN, f"--master-port={port}", "--no-python", *script(tmp_path, HANGS)) as process:
        errors = process.communicate()[1]
    assert "paceline: worker-1 has made no progress" in errors
    assert "the stall is over" not in errors
    found = result(tmp_path)["explanation"]
    assert (found["cause"], found["workers"]) == ("hang", [1])


STUCK_LOADER = """
class Data(torch.utils.data.Dataset):
    def __getitem__(self, index):
        while os.getppid() == parent: time.sleep(0.1)  # Stuck.
parent = os.getpid()
train(2)
next(iter(torch.utils.data.DataLoader(Data(), sampler=[0], num_workers=1, multiprocessing_context="fork")))
"""


@pytest.mark.slow
def test_hang_in_a_loaders_process_is_explained_at_the_time_limit(tmp_path):
    words = script(tmp_path, STUCK_LOADER)
    line = (tmp_path / "train.py").read_text().partition("# Stuck")[0].count("\n") + 1
    with start(tmp_path, *words, options=["--stall-seconds=2"]) as process:
        assert any("has made no progress" in text for text in process.stderr)
        process.terminate()
        last = process.communicate()[1].splitlines()[-1]
    assert last.startswith("Interrupted: worker-0 has made no progress")
    assert last.endswith(f"in a process of its DataLoader (at train.py:{line}, after step 2)")
