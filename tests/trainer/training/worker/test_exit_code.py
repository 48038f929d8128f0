"""A script's exit status is known in its atexit handlers, however it exits."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

WATCH = """
import atexit, sys
from paceline.base._torch.exit_code import Exits
exits = Exits()
def tell():
    error = exits.failed()
    print("well" if error is None else f"failed with {error.code!r}", flush=True)
atexit.register(tell)
"""
MAIN = """
def main(code):
    try:
        sys.exit(code)
    finally:
        print("cleaned up")
"""
FROM_A_THREAD = """
import threading
thread = threading.Thread(target=sys.exit, args=(3,))
thread.start()
thread.join()
"""
IN_A_TASK = """
import asyncio
async def wait():
    await asyncio.sleep(0)
    sys.exit(3)
asyncio.run(wait())
"""
AT_SIGTERM = """
import os, signal
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
os.kill(os.getpid(), signal.SIGTERM)
for _ in range(10**9): pass
"""
ARGUMENTS = """
import argparse
argparse.ArgumentParser().parse_args(["--unknown"])
"""


def ending_of(folder: Path, script: str, as_module: bool) -> tuple[str, int]:
    """Run the script, and return its last line of output and its exit status."""
    (folder / "script.py").write_text(WATCH + MAIN + script)
    command = ["-m", "script"] if as_module else ["script.py"]
    done = subprocess.run([sys.executable, *command], cwd=folder, stdout=subprocess.PIPE, text=True, timeout=60)
    return done.stdout.splitlines()[-1], done.returncode


@pytest.mark.parametrize("as_module", [False, pytest.param(True, marks=pytest.mark.sweep)])
@pytest.mark.parametrize(
    ("script", "expected", "code"),
    [
        ("pass", "well", 0),
        ("sys.exit()", "well", 0),
        ("sys.exit(0)", "well", 0),
        ("sys.exit(256)", "well", 0),
        ("sys.exit(3)", "failed with 3", 3),
        ("sys.exit('no data')", "failed with 'no data'", 1),
        ("if True:\n    with open('script.py'):\n        main(3)", "failed with 3", 3),
        ("try: main(3)\nfinally: print('done')", "failed with 3", 3),
        ("try: 1 / 0\nexcept ZeroDivisionError: sys.exit(3)", "failed with 3", 3),
        ("try: main(3)\nexcept SystemExit: raise", "failed with 3", 3),
        ("try: main(3)\nexcept SystemExit: print('caught')", "well", 0),
        ("try: main(3)\nexcept SystemExit: pass", "well", 0),
        ("def safe():\n    try: main(3)\n    except SystemExit: pass\nsafe()", "well", 0),
        ("try: main(3)\nexcept SystemExit: sys.exit(0)", "well", 0),
        ("try: main(0)\nexcept SystemExit: sys.exit(3)", "failed with 3", 3),
        ("while True:\n    try: main(3)\n    except SystemExit: break", "well", 0),
        (FROM_A_THREAD, "well", 0),
        (IN_A_TASK, "failed with 3", 3),
        (AT_SIGTERM, "failed with 143", 143),
        (ARGUMENTS, "failed with 2", 2),
    ],
)
def test_exit_status_is_known_at_exit(tmp_path: Path, script: str, expected: str, code: int, as_module: bool) -> None:
    assert ending_of(tmp_path, script, as_module) == (expected, code)


def test_exit_status_of_a_module_is_known_at_exit(tmp_path: Path) -> None:
    assert ending_of(tmp_path, "main(3)", as_module=True) == ("failed with 3", 3)
    assert ending_of(tmp_path, "try: main(3)\nexcept SystemExit: pass", as_module=True) == ("well", 0)


IN_A_CHILD = """
import multiprocessing.util, sys, traceback
from paceline.base._torch.exit_code import Exits
def child():
    exits = Exits()
    multiprocessing.util.Finalize(None, lambda: print(repr(exits.failed()), flush=True), exitpriority=0)
    exec(sys.argv[1])
multiprocessing.get_context("fork").Process(target=child).start()
"""


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("sys.exit(0)", "None"),
        ("try: 1 / 0\nexcept Exception: traceback.print_exc()", "None"),
        ("sys.exit(3)", "SystemExit(3)"),
        ("raise ValueError('no data')", "ValueError('no data')"),
    ],
)
def test_failure_is_known_in_a_child_of_multiprocessing(code, expected):
    assert subprocess.check_output([sys.executable, "-c", IN_A_CHILD, code], text=True).strip() == expected
