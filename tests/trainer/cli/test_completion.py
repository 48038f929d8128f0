"""`paceline completion SHELL`: what a real shell then completes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

BASH = """
source <(paceline completion bash)
COMP_LINE=$1 COMP_POINT=${#1} COMP_TYPE=9
read -ra COMP_WORDS <<< "$1"
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
_python_argcomplete paceline "${COMP_WORDS[-1]}" ""
printf '%s\\n' "${COMPREPLY[@]}"
"""
FISH = "paceline completion fish | source; complete --do-complete $argv[1]"
ZSH = "autoload -U compinit; compinit -D -u; source <(paceline completion zsh); print $_comps[paceline]"


def shell_output(shell: str, script: str, *given: str) -> str:
    """Run a script in this shell, with this environment's `paceline`, and return its output."""
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed here")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    name = [] if shell == "fish" else [shell]  # $0
    done = subprocess.run(
        [shell, "-c", script, *name, *given],
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.stderr == ""
    return done.stdout


@pytest.mark.parametrize(
    ("shell", "script"), [("bash", BASH), pytest.param("fish", FISH, marks=pytest.mark.cluster)], ids=["bash", "fish"]
)
@pytest.mark.parametrize(
    ("line", "expected"),
    [("paceline rep", {"report"}), ("paceline checkpoint v", {"verify"}), ("paceline top --so", {"--sort"})],
    ids=["command", "what", "option"],
)
def test_shell_completes_commands_and_options(shell: str, script: str, line: str, expected: set[str]) -> None:
    assert {word.split("\t")[0].strip() for word in shell_output(shell, script, line).splitlines()} == expected


@pytest.mark.cluster
def test_zsh_loads_the_completion_script() -> None:
    assert shell_output("zsh", ZSH).strip() == "_python_argcomplete"
