"""Scripts that exit without Python's normal shutdown, and threads or processes that outlive the script."""

import re
import signal
import threading
from pathlib import Path

import pytest

from paceline.diagnosis.stalls import lingering
from tests.support.runs import Run
from tests.support.script_edits import edited
from tests.support.trainer.runs import Running, gone, script

SILENT = "exited with code 0 without reporting that it finished"
EXEC = "import os, sys; sys.stdout.flush(); os.execv('/bin/true', ['true'])"
ATEXIT = "import atexit, os; atexit.register(lambda: os._exit(0))"
THREAD = "import threading, time; threading.Thread(target=time.sleep, args=(SECONDS,), name='uploader').start()"
PROCESS = "import multiprocessing, time; multiprocessing.get_context('fork').Process(target=time.sleep, args=(SECONDS,), name='saver').start()"
SOON = "import paceline.training.worker.script_end as end; end.FIRST_SECONDS = 0.5\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "end", "workers"),
    [
        ("Synchronous", "import os; os._exit(0)", 2),
        ("AllReduce", ATEXIT, 2),
        ("Synchronous", EXEC, 1),
    ],
)
def test_silent_exit_fails_the_run_immediately(strategy: str, end: str, workers: int, run: Run) -> None:
    outcome = run(
        script(5, 0) + "\n" + end + "\n", strategy=strategy, workers=workers, gradients={"timeoutSeconds": 3600}
    )
    assert outcome.code == 1
    assert SILENT in outcome.result["error"]["message"], outcome.output
    assert outcome.result["error"]["replica"].startswith("worker-")


@pytest.mark.slow
def test_lingering_thread_and_process_are_named_and_awaited(run: Run) -> None:
    after = "\n".join(edited(text, {"SECONDS": "2"}) for text in (THREAD, PROCESS))
    outcome = run(SOON + script(3, 0) + "\n" + after + "\n", workers=1)
    assert outcome.code == 0, outcome.output
    pattern = (
        r"script of worker-0 has ended, but Python is waiting for its thread 'uploader', process 'saver' \(\d+\); stop"
    )
    assert re.search(pattern, outcome.output), outcome.output


@pytest.mark.slow
def test_ctrl_c_ends_a_run_that_waits_for_a_thread(tmp_path: Path) -> None:
    running = Running(tmp_path, SOON + script(3, 0) + "\n" + edited(THREAD, {"SECONDS": "1000"}) + "\n")
    running.wait_for("is waiting for its thread 'uploader'")
    training_id = running.training_id()
    running.process.send_signal(signal.SIGINT)
    assert running.process.wait(timeout=30) == 130
    gone(training_id)
    assert running.process.stdout
    running.process.stdout.close()


def test_only_non_daemon_threads_are_listed_as_lingering() -> None:
    over = threading.Event()
    threads = [threading.Thread(target=over.wait, name=name, daemon=name == "daemon") for name in ("one", "daemon")]
    for thread in threads:
        thread.start()
    try:
        assert "thread 'one'" in lingering.lasting()
        assert "thread 'daemon'" not in lingering.lasting()
    finally:
        over.set()
        for thread in threads:
            thread.join()
