"""Checks that hold for any input: bounded memory, no traceback and no terminal control characters."""

import os
import re
import subprocess
import sys
from pathlib import Path

MOST_MIB = 256
OBEYED = re.compile(  # U+FFFD stands for bytes that are no text, and is shown as such
    r"[^\n\x20-\x7e\xa1-\u200a\u2010-\u2027\u2030-\u205f\u2070-\ufefe\uff01-\uffee\ufffd\U00010000-\U0010ffff]"
)


def check_output(text: str) -> None:
    """No traceback, and no character that a terminal obeys."""
    assert "Traceback" not in text
    match = OBEYED.search(text)
    assert not match, ascii(text[max(0, match.start() - 50) : match.end() + 50])


COMMAND = """
import re, sys
from pathlib import Path
from paceline.cli import main
code = main()
peak = re.search(r"VmHWM:\\s+(\\d+) kB", Path("/proc/self/status").read_text())[1]  # This excludes the parent process.
Path("used").write_text(f"{peak} {int('torch' in sys.modules)}")
sys.exit(code)
"""


def limited(*arguments: str, cwd: Path, codes: tuple[int, ...] = (2,)) -> str:
    """Run the command as a user does; gives its output."""
    done = subprocess.run(
        [sys.executable, "-c", COMMAND, *arguments],
        cwd=cwd,
        text=True,
        timeout=120,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, "COLUMNS": "200"},
    )
    assert done.returncode in codes, done.stdout
    kib, torch = map(int, (cwd / "used").read_text().split())
    assert kib / 1024 < MOST_MIB
    assert not torch
    check_output(done.stdout)
    return done.stdout
