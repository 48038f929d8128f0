"""Finds processes that are stopped (SIGSTOP), for who started them: they cannot tell it, and their connections stay.
Looks through shells, which wait for the process that matters.

One that computes for an hour, or waits, is not stopped; nor is one that a debugger holds. Reads /proc: on other systems
than Linux nothing is found.
"""

from collections.abc import Iterable
from pathlib import Path

LOOK_SECONDS = 1.0
STOPPED = "T"  # as proc_pid_stat(5) has it; "t" is of a debugger
SHELLS = frozenset({"sh", "ash", "bash", "dash", "zsh"})  # they wait for the process that matters


class StoppedProcesses:
    """Since when which process is stopped."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._since: dict[int, float] = {}
        self._looked = float("-inf")

    def overdue(self, pids: Iterable[int], now: float) -> dict[int, int]:
        """Of these processes the ones that have been stopped for `seconds`, and what is stopped of each.

        Looks once in LOOK_SECONDS; who was stopped together with them has to see for as long again that they are.
        """
        if now < self._looked + LOOK_SECONDS:
            return {}
        if now > self._looked + 2 * LOOK_SECONDS:
            self._since.clear()
        self._looked = now
        found = {pid: it for pid in pids if (it := _stopped(pid)) is not None}
        self._since = {pid: self._since.get(pid, now) for pid in found}
        return {pid: it for pid, it in found.items() if now >= self._since[pid] + self.seconds}


def behind_shells(pid: int) -> int:
    """This process, or the first one that it runs as a shell."""
    try:
        children = _run_as_a_shell(pid, _stat(pid)[0])
    except OSError:
        return pid  # it has ended
    scripts = [child for child in children if _is_python(child)]  # not what runs beside it, as `tensorboard &`
    return behind_shells((scripts or children)[0]) if children else pid


def _is_python(pid: int) -> bool:
    try:
        return _stat(pid)[0].startswith("python")
    except OSError:
        return False


def _stopped(pid: int) -> int | None:
    """This process if it is stopped, or the one that it runs as a shell."""
    try:
        name, state = _stat(pid)
        if state == STOPPED:
            return pid
        children = _run_as_a_shell(pid, name)
    except OSError:
        return None  # it has ended
    return next((it for child in children if (it := _stopped(child)) is not None), None)


def _run_as_a_shell(pid: int, name: str) -> list[int]:
    return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())] if name in SHELLS else []


def _stat(pid: int) -> tuple[str, str]:
    """Its name and its state."""
    before, _, after = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
    return before.partition("(")[2], after.split()[0]
