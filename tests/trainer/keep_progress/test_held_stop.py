"""A stop signal waits for the ranks' save, and no shell starts another command after it."""

import subprocess
import sys

import pytest

from paceline.keep_progress.stop_folder import StopFolder, StopSettings, StopStage
from paceline.launch.processes.held_stop import HeldStop

ENDS_SHELL = """
import subprocess
from paceline.launch.processes import shutdown
shell = subprocess.Popen(["sh", "-c", "cat; echo export"], stdin=-1, stdout=-1, text=True)
print("train", file=shell.stdin, flush=True)
print(shell.stdout.readline(), end="")
shutdown.end_shells()
print(shell.communicate()[0], end="")
"""


@pytest.mark.parametrize("has_failed", [False, True])
def test_signal_is_held_until_the_ranks_have_saved_even_if_a_peer_fails_meanwhile(tmp_path, has_failed):
    held = HeldStop(StopSettings(str(tmp_path), "run", "attempt", agreement_seconds=600))
    rank = StopFolder(str(tmp_path))
    for stage in (StopStage.TRAINING, StopStage.SAVING):
        rank.set_stage(stage)
        assert held.holds()
    if has_failed:
        held.cancel()
    assert held.holds()
    rank.set_stage(StopStage.SAVED)
    assert not held.holds()


def test_failure_before_the_save_releases_the_signal(tmp_path):
    held = HeldStop(StopSettings(str(tmp_path), "run", "attempt", agreement_seconds=600))
    StopFolder(str(tmp_path)).set_stage(StopStage.TRAINING)
    held.cancel()
    assert not held.holds()


def test_shell_starts_no_further_command():
    assert subprocess.check_output([sys.executable, "-c", ENDS_SHELL], text=True) == "train\n"
