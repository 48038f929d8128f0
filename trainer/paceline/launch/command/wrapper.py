"""Run a worker's command once, and measure its ranks: `python -m paceline.launch.command.wrapper COMMAND ...`.

The pod's entrypoint and `paceline run` start this as the worker's only process. It exits with the command's code, and
leaves none of the command's processes behind. It kills them if the coordinator says that the job hangs, or if all ranks
are blocked on a peer that is gone. With `runPolicy.keepProgress`, it holds a stop signal back until the ranks have
saved.
"""

import gc
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from paceline.base.running_saves import WRITING, SaveLocks
from paceline.base.terminal import script_warnings, standard_streams
from paceline.diagnosis.observe.settings import Settings
from paceline.launch import startup
from paceline.launch.command import PRIVATE_FOLDER, hostfile
from paceline.launch.processes import shutdown, tree
from paceline.launch.processes.held_stop import HeldStop
from paceline.launch.processes.output import Output, RawStream
from paceline.launch.processes.signals import FORWARDED, PEER_LOST, STOP_SIGNALS, cannot_run
from paceline_core.failures import stalls
from paceline_core.lifecycle.launch import LAUNCHER, PREFIX, ProcessSettings
from paceline_core.lifecycle.signatures import PROFILE_KEY_VARIABLE
from paceline_core.manifest.launcher import Launcher

# The longest waits for the coordinator after the command has ended. It may be gone if this pod is terminating.
END_SECONDS = 10.0
TERMINATING_SECONDS = 1.0
POLL_SECONDS = 0.05
NAME_SECONDS = 0.25  # Between two lookups of worker 0's name.
DRAIN_SECONDS = 10.0
SHARED_MEMORY = "/dev/shm"  # noqa: S108 - A pod can write here even if its root file system is read-only.


def main(command: Sequence[str]) -> int:
    """Run the command and return its exit code, or 128 + n if signal n killed it."""
    launch = ProcessSettings.from_environment(os.environ)
    assert launch is not None, "only a worker is wrapped"
    _await_rendezvous(launch)
    # Without a role, Paceline's hooks only measure.
    environment = {name: value for name, value in os.environ.items() if name != PREFIX + "ROLE"}
    environment[LAUNCHER] = Launcher.COMMAND
    folder = _private_folder(launch)
    if folder is None:
        problem = "the command runs without being measured, because it has no temporary folder; set TMPDIR to one"
        problem += f"; {stalls.CANNOT_APPLY}" if launch.stall_timeout else ""
        standard_streams.say(script_warnings.PREFIX + problem)
        return RunningCommand(command, environment).wait()
    try:
        return _run_measured(command, environment, launch, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _run_measured(words: Sequence[str], environment: dict[str, str], launch: ProcessSettings, folder: Path) -> int:
    settings = Settings(
        str(folder),
        secrets.token_hex(4),
        launch.training,
        stalls.MIN_SECONDS,
        launch.spec.observability.sample_stacks,
        notes=str(folder / "notes"),
        is_private=True,
        node=launch.node,
        is_supervised=True,
        stall_timeout=launch.spec.run_policy.stall_timeout_seconds,
        profile_key=environment.get(PROFILE_KEY_VARIABLE, ""),
        output=launch.output,
    )
    probe_file = folder / "probe"
    variables = settings.to_environment() | {startup.PROBE_FILE: str(probe_file)}
    with suppress(OSError):  # Only a command that uses it then fails, and names the variable.
        hostfile.write(launch, environment, hosts := folder / "hostfile")
        variables[hostfile.VARIABLE] = str(hosts)
        words = hostfile.with_path(words, hosts)
    command = RunningCommand(words, startup.for_measuring(environment | variables))
    # These imports take as long as all others, so the command starts before them.
    from paceline.diagnosis.observe import ends
    from paceline.diagnosis.probe import failure
    from paceline.launch.command import failure_record
    from paceline.launch.command.relay import Relay

    relay = Relay(launch, settings, probe_file)
    relay.start()
    code = command.wait(lambda: relay.order.has_hung, relay.are_ranks_blocked)
    with suppress(Exception):  # The exit code must stay the command's.
        end = ends.of_command(settings, code, command.interrupt, command.output.tail())
        verdict = relay.finish(end, TERMINATING_SECONDS if end.signal else END_SECONDS)
        if code and launch.termination_log and not end.signal:
            fields: failure_record.Fields | None
            if verdict.has_hung and verdict.explanation:
                fields = failure_record.of_hang(verdict.explanation, relay.ranks)
            else:
                notes = ends.read_notes(settings)
                fields = failure_record.describe(
                    end, dict(relay.ends), notes, verdict.explanation, command.output.tail()
                )
            if fields is not None:
                failure.write_fields(fields, launch.termination_log)
    return code


class RunningCommand:
    """The command's processes, which start at once. `interrupt` is this process's first SIGTERM or SIGINT, or 0."""

    def __init__(self, words: Sequence[str], environment: Mapping[str, str]) -> None:
        self.interrupt = 0
        self.output = Output()  # Its errors, unless they go to a terminal. An aborted rank leaves no other record.
        self._has_lost_peer = False
        self._held = HeldStop.of(environment)
        self._save_locks = SaveLocks(environment)
        self._process: subprocess.Popen[bytes] | None = None
        self._start_code = 0  # The exit code of a command that cannot be run.
        shutdown.adopt_orphans()
        for number in (*FORWARDED, PEER_LOST):
            signal.signal(number, self._forward)
        try:
            self._process = self._start(words, environment)
        except OSError as error:
            self._start_code = cannot_run(words, error)

    def wait(self, has_hung: Callable[[], bool] = lambda: False, is_blocked: Callable[[], bool] = lambda: False) -> int:
        """Wait until the command exits or `has_hung` returns True, and return its exit code.

        Once a peer is gone, it is also killed if `is_blocked` returns True. Any processes that the command leaves
        behind are ended.
        """
        process = self._process
        if process is None:
            return self._start_code
        held = self._held
        stopping: shutdown.Shutdown | None = None
        # Once it has been interrupted, wait for all of its processes, which may be saving.
        while (stopping and stopping.advance()) or process.returncode is None or self._is_saving(held):
            time.sleep(POLL_SECONDS)
            # Ranks that are blocked would not handle SIGTERM.
            is_stuck = self._has_lost_peer and is_blocked() and not self._save_locks.is_held(WRITING)
            if (has_hung() and stopping is None) or is_stuck:
                process.returncode = -signal.SIGKILL
                break
            if stopping is None and self._should_stop(held):
                stopping = shutdown.Shutdown(self.interrupt, process.pid)
                if held is not None and held.is_agreed():
                    shutdown.end_shells()
                    held.end_agents()
            with suppress(ChildProcessError):
                while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                    if ended[0] == process.pid:
                        process.returncode = os.waitstatus_to_exitcode(ended[1])
        shutdown.end_descendants()
        self.output.drain(DRAIN_SECONDS)
        if held is not None and held.is_agreed():  # A script may exit with 0 after its handler has saved.
            self.interrupt = self.interrupt or signal.SIGTERM
            return 128 + signal.SIGTERM
        return process.returncode if process.returncode >= 0 else 128 - process.returncode

    def _should_stop(self, held: HeldStop | None) -> bool:
        """Return True once the processes are due to get the stop signal."""
        if held is None:
            return bool(self.interrupt)
        if held.is_agreed():  # Another pod may have asked for the stop.
            self.interrupt = self.interrupt or signal.SIGTERM
        if held.is_signaled():
            shutdown.end_shells()
        return bool(self.interrupt) and not held.holds()

    def _is_saving(self, held: HeldStop | None) -> bool:
        """Return True while the ranks are saving, which they may do after the shell that started them has exited."""
        return held is not None and held.is_agreed() and held.holds()

    def _start(self, words: Sequence[str], environment: Mapping[str, str]) -> "subprocess.Popen[bytes]":
        if os.isatty(2):
            return subprocess.Popen(words, env=environment)
        if os.path.sameopenfile(1, 2):  # One pipe keeps the order of the two streams.
            process = subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        else:
            process = subprocess.Popen(words, env=environment, stderr=subprocess.PIPE)
        self.output.copy(process.stdout or process.stderr, lambda _: None, RawStream(2))
        return process

    def _forward(self, number: int, _: object) -> None:
        if number in STOP_SIGNALS:
            self.interrupt = self.interrupt or number
        elif number == PEER_LOST:
            self._has_lost_peer = True
        elif self._process is not None and self._process.returncode is None:
            tree.send(tree.command_pid(self._process.pid), number)


def _private_folder(launch: ProcessSettings) -> Path | None:
    """Create the folder for the ranks' logs, and remove any that a killed wrapper of this pod has left."""
    prefix = f"paceline-{launch.run_id}-{launch.name}-"
    for parent in (os.environ.get(PRIVATE_FOLDER), SHARED_MEMORY):
        with suppress(OSError):
            for earlier in Path(parent or tempfile.gettempdir()).glob(f"{prefix}*"):
                shutil.rmtree(earlier, ignore_errors=True)
            return Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    return None


def _await_rendezvous(launch: ProcessSettings) -> None:
    """Wait for the DNS name of worker 0's pod, as Kubeflow does in an init container, but at most for the start limit.

    Worker 0 waits until the name has its own address, because torch decides by that whether to host the rendezvous.
    """
    host = os.environ.get("MASTER_ADDR", "")
    deadline = time.monotonic() + launch.start_limit
    has_said = False
    while host.startswith(f"{launch.training}-worker-0.") and time.monotonic() < deadline:
        with suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
            if launch.ordinal == 0:
                with socket.socket(family, kind) as own:
                    own.bind(address)
            return
        if not has_said:
            standard_streams.say(f"paceline: waiting for the address of {host}")
        has_said = True
        time.sleep(NAME_SECONDS)


if __name__ == "__main__":
    exit_code = main(sys.argv[1:])
    gc.freeze()  # A last collection would only delay the restart.
    sys.exit(exit_code)
