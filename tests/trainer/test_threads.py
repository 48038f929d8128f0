"""An error in any thread reaches whoever waits for it, or is logged while training continues.

The table is compared with the source, so a new thread needs a row.
"""

import os
import re
import socket
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paceline.diagnosis.analysis.strategy_advice import StrategyAdvice
from paceline.diagnosis.analysis.worker_statistics import new_workers
from paceline.diagnosis.probe.step_rows import StepReports
from paceline.diagnosis.telemetry import http_pages
from paceline.launch.local.planned_kills import PlannedKills
from paceline.launch.local.replica import Replica, Start
from paceline.launch.local.run_monitor import RunMonitor
from paceline.launch.local.run_processes import Interrupts
from paceline.training._torch.gloo_sockets import SocketQueues
from paceline.training.backends.parameter_server.client.shard_connection import ShardConnection
from paceline.training.backends.parameter_server.replication.replica_sender import ReplicaConnection, SnapshotSender
from paceline.training.backends.parameter_server.server.followers import FollowerConnections
from paceline.training.backends.parameter_server.server.ordering import Ordering
from paceline.training.backends.parameter_server.server.sequencer import Sequencer
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.worker_connections import WorkerConnection
from paceline.training.checkpoint.commit import Completion
from paceline.training.checkpoint.part_writer import PartWriter
from paceline.training.control.acceptor import Acceptor
from paceline.training.control.server_line import ServerLine
from paceline.training.worker.preemption import Preemption
from paceline_core.knobs import Knobs
from paceline_core.lifecycle.launch import Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.updates.events import Admit, RequestChanges
from tests.support.inprocess import Served, Trainee, launch
from tests.support.run_builders import a_status, serving
from tests.support.runs import eventually
from tests.support.trainer.messages import reported_step

SOURCE = Path(__file__).parents[2] / "trainer/paceline"
RAISED, LOGGED = "the worker ends with the error's text", "the training continues"
NOTICED_SECONDS = 60
Patch = pytest.MonkeyPatch


def raises(*_: Any, **__: Any) -> Any:
    raise RuntimeError("broken on purpose")


def once(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the method so that its first call raises."""
    calls: list[int] = []

    def call(*arguments: Any) -> Any:
        calls.append(1)
        return raises() if len(calls) == 1 else method(*arguments)

    return call


def execute(self: Ordering, *arguments: Any) -> None:
    if self._leader:
        raises()
    ORIGINAL(self, *arguments)


ORIGINAL = Ordering.execute
# thread -> how it is broken, what is expected of a training with two servers
IN_A_TRAINING: dict[tuple[str, str], tuple[Callable[[Patch], None], str]] = {
    ("training/backends/parameter_server/service.py", "self._listen"): (
        lambda p: p.setattr(Ordering, "execute", execute),
        RAISED,
    ),
    ("training/backends/parameter_server/server/executor.py", "self._run"): (
        lambda p: p.setattr(Shard, "step", raises),
        RAISED,
    ),
    ("training/control/acceptor.py", "self._accept"): (
        lambda p: p.setattr(Acceptor, "_admit", once(Acceptor._admit)),
        LOGGED,
    ),
    ("training/control/acceptor.py", "self._serve"): (lambda p: p.setattr(WorkerConnection, "_commit", raises), RAISED),
    ("training/checkpoint/part_writer.py", "self._run"): (lambda p: p.setattr(PartWriter, "_written", raises), LOGGED),
    ("training/checkpoint/commit.py", "self._run"): (lambda p: p.setattr(Completion, "_part_written", raises), LOGGED),
    ("training/backends/parameter_server/client/shard_connection.py", "self._run"): (
        lambda p: p.setattr(ShardConnection, "_send_early", raises),
        RAISED,
    ),
    ("training/control/client.py", "self._run"): (lambda p: p.setattr(StepReports, "steps", raises), LOGGED),
    ("diagnosis/telemetry/http_pages.py", "_serve"): (
        lambda p: p.setattr(http_pages.Server, "service_actions", raises),
        LOGGED,
    ),
}
TESTED_SEPARATELY = {  # each has a test of its own below
    ("training/_torch/gloo_sockets.py", "self._sample"),
    ("training/control/server_line.py", "self._listen"),
    ("training/backends/parameter_server/server/round_calls.py", "self._call"),
    ("diagnosis/analysis/strategy_advice.py", "self._estimate"),
    ("training/_torch/gloo_work.py", "self._finish"),  # in test_ring_work.py
    ("training/backends/all_reduce/stream_ring.py", "self._run"),  # in test_stream_ring.py
    ("launch/local/run_monitor.py", "self._poll"),
    ("launch/processes/output.py", "self._copy"),
    ("launch/command/relay.py", "self._run"),  # in test_relay.py
    ("client/pod_logs.py", "self._copy"),  # When it ends, the log is opened again.
    ("client/watch.py", "self._read"),  # When it ends, the client polls, as in test_client.py.
    ("launch/pod/operator_link.py", "self._serve"),  # in test_restart_in_place.py
    ("launch/pod/operator_link.py", "self._probe"),  # The operator asks again if it gets no answer.
    ("base/transport/silent_peers.py", "_check_all"),  # in test_silent_peers.py
    ("launch/results/background_sync.py", "run"),  # in test_working_directory.py
    ("launch/pod/fence_watch.py", "self._poll"),  # in test_fences.py
    ("training/checkpoint/storage/lease.py", "keep"),  # in test_lease.py
    ("launch/pod/operator_link.py", "self._publish"),  # Every later report repeats what it sends.
    ("launch/pod/cache_carrier.py", "self.run"),  # in test_compiler_caches.py
    ("launch/startup/paceline_start_lines.py", "_sample"),  # When it ends, the lines sampled so far are reported.
    ("launch/pod/pod_recorder.py", "self._upload_until_closed"),
    ("launch/pod/pod_recorder.py", "self._watch"),
    ("launch/local/background_output.py", "self._forward"),  # in test_output.py
    ("base/storage/daemon_threads.py", "answer"),  # in test_object_store.py
    ("base/transport/process_port.py", "self._hold"),  # in test_membership.py, as the next
    ("training/control/membership.py", "self._await_end"),
    ("diagnosis/observe/log_thread.py", "self._write"),  # in test_stalls.py and observe/test_command.py
    ("diagnosis/observe/rank_pages.py", "_serve"),  # in command/test_rank_pages.py
    ("launch/ranks/worker_relay.py", "relay.run"),  # in test_worker_relay.py
    ("training/worker/garbage_collection.py", "self._watch"),  # in test_garbage_collection.py
    ("diagnosis/probe/stack_sampler.py", "self._run"),  # in test_stack_samples.py, as the next
    ("diagnosis/probe/loader_samples.py", "_answer"),
    ("diagnosis/observe/rank.py", "self._list_attempts"),  # in observe/test_command.py
    ("diagnosis/observe/rank.py", "self._end_if_lingering"),  # in command/test_incidents.py
    ("diagnosis/observe/start_watch.py", "self._run"),  # in observe/test_start.py
    ("keep_progress/agreement.py", "self._run"),  # in test_agreement.py
    ("keep_progress/extra_saves.py", "run"),  # in test_extra_saves.py
    ("training/worker/script_end.py", "_watch"),  # in test_script_end.py
    ("training/backends/parameter_server/replication/replica_sender.py", "self._run"),
    ("training/worker/preemption.py", "self._run"),
    ("training/worker/preemption.py", "self._poll_until_over"),
}


def test_every_thread_is_in_the_table() -> None:
    found = {
        (str(path.relative_to(SOURCE)), target)
        for path in SOURCE.rglob("*.py")
        for target in re.findall(r"\bThread\((?:target=)?([\w.]*)", path.read_text())
    }
    assert found == IN_A_TRAINING.keys() | TESTED_SEPARATELY


def a_training_of_two_servers(
    folder: Path, before_its_end: Callable[[], None] = lambda: None
) -> tuple[list[Served], Exception | None]:
    """Run a training and return its servers and the worker's error."""
    options = {"shards": 2, "checkpoint": {"everySteps": 1}}
    first = Served(folder, **options)
    servers = [first, Served(folder, ordinal=1, addresses=first.address, **options)]
    error = None
    try:
        trainee = Trainee(",".join(s.address for s in servers), **options)
        trainee.steps(range(3))
        before_its_end()
        trainee.session.leave()
    except Exception as raised:
        error = raised
    if error is None:  # they end by themselves
        for server in servers:
            server.thread.join(NOTICED_SECONDS)
            assert not server.thread.is_alive()
    for server in servers:
        server.stop()
    return servers, error


@pytest.mark.parametrize("thread", IN_A_TRAINING, ids=lambda t: f"{t[0]}-{t[1]}")
def test_thread_error_is_raised_or_logged(
    thread: tuple[str, str], tmp_path: Path, monkeypatch: Patch, caplog: pytest.LogCaptureFixture
) -> None:
    damage, expected = IN_A_TRAINING[thread]
    damage(monkeypatch)

    def said() -> bool:
        return any("broken on purpose" in record.getMessage() for record in list(caplog.records))

    def wait() -> None:
        if expected == LOGGED:
            eventually(said)

    servers, error = a_training_of_two_servers(tmp_path, wait)
    if expected == RAISED:
        assert "broken on purpose" in str(error)
    else:
        assert error is None
        assert [s.error for s in servers] == [None, None]
        assert (tmp_path / "weights-ps-1.safetensors").exists()


def test_ordering_error_fails_the_training(tmp_path: Path, monkeypatch: Patch) -> None:
    serve = FollowerConnections.serve_arrivals

    def broken(self: FollowerConnections, *arguments: Any, **callbacks: Any) -> None:
        serve(self, *arguments, **callbacks | {"arrived": raises})

    monkeypatch.setattr(FollowerConnections, "serve_arrivals", broken)
    _, error = a_training_of_two_servers(tmp_path)
    assert "broken on purpose" in str(error)


def test_round_call_error_fails_the_training(monkeypatch: Patch) -> None:
    server = Served(strategy="LocalSteps")
    monkeypatch.setattr(Sequencer, "submit", raises)
    assert server.service.ordering.round_calls is not None
    server.service.ordering.round_calls.follow((Admit(0, 0, 0), RequestChanges(0)))
    server.thread.join(NOTICED_SECONDS)
    assert "broken on purpose" in str(server.error)


def test_socket_sampler_error_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    a, b = socket.socketpair()
    queues = SocketQueues([a.fileno()], raises)
    eventually(lambda: bool(caplog.records))
    queues.close()
    assert "broken on purpose" in caplog.text
    a.close()
    b.close()


def test_server_line_error_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    line = ServerLine.__new__(ServerLine)
    line._closed, line._launch, line._handle = False, launch(Role.WORKER), lambda _: None
    line._channel = SimpleNamespace(header=raises)  # type: ignore[assignment]
    line._listen()
    assert "broken on purpose" in caplog.text


def test_snapshot_sender_error_is_logged(monkeypatch: Patch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(ReplicaConnection, "exchange", raises)
    sender = SnapshotSender(launch(Role.SERVER, shards=2))
    sender.left(0, b"its state")
    eventually(lambda: "broken on purpose" in caplog.text)
    sender.interrupt()


def a_preemption(ending: Callable[..., Any] = raises) -> Preemption:
    preemption = Preemption.__new__(Preemption)
    preemption._launch, preemption._released, preemption._failure = launch(Role.WORKER), threading.Event(), None
    preemption._leaving, preemption._is_terminating, preemption._held = False, False, 3
    preemption._client = SimpleNamespace(ending=ending)  # type: ignore[assignment]
    return preemption


def test_preemption_poll_error_releases_the_script() -> None:
    preemption = a_preemption()
    preemption._poll_until_over()
    assert preemption._released.is_set()
    assert "broken on purpose" in str(preemption._failure)


def test_sigterm_exits_at_once_if_signal_thread_died(monkeypatch: Patch, caplog: pytest.LogCaptureFixture) -> None:
    ends: list[int] = []
    monkeypatch.setattr(Preemption, "_exit", staticmethod(lambda: ends.append(1)))
    monkeypatch.setattr(Preemption, "_wait_for_signals", raises)
    preemption = a_preemption()
    preemption._read, preemption._write = os.pipe()
    preemption._thread = threading.Thread(target=preemption._run)
    preemption._thread.start()
    preemption._thread.join()
    assert "broken on purpose" in caplog.text
    preemption._handle()
    assert ends
    os.close(preemption._read)
    os.close(preemption._write)


def test_display_error_does_not_stop_the_monitor(tmp_path: Path) -> None:
    notes: list[str] = []
    shown: list[int] = []

    def progress(_: Any) -> None:
        shown.append(1)
        raises()

    with serving({"/status": (200, a_status())}) as address:
        processes = SimpleNamespace(
            status_url=f"{address}/status", began=datetime.now(UTC).timestamp(), in_place=False, replicas=[]
        )
        display: Any = SimpleNamespace(progress=progress, note=notes.append)
        request = SimpleNamespace(folder=tmp_path, timeouts=Timeouts())
        history: Any = SimpleNamespace(
            request=request, kills=PlannedKills(()), observe=lambda _: None, events=SimpleNamespace(book=lambda _: None)
        )
        monitor = RunMonitor(history, processes, display, Interrupts())  # type: ignore[arg-type]
        monitor._over = SimpleNamespace(wait=lambda _: len(shown) == 3)  # type: ignore[assignment]
        monitor._poll()
    assert notes == ["the progress cannot be shown: RuntimeError('broken on purpose')"]
    assert monitor._status == a_status()


def test_output_is_drained_despite_a_display_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A process whose output nobody reads would wait for ever when the pipe is full."""
    command = [sys.executable, "-c", "for i in range(20000): print('a line', i)"]
    start = Start("worker-0", command, {}, tmp_path, tmp_path / "log", tmp_path / "failure", ())
    replica = Replica(start, raises)
    assert replica.process.wait(60) == 0
    replica.output.drain(60)
    assert len((tmp_path / "log").read_text().splitlines()) == 20000
    assert capsys.readouterr().err.count("broken on purpose") == 1


def test_advice_runs_in_background_and_logs_errors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    workers = new_workers(3)
    for worker, statistics in workers.items():
        for _ in range(20):
            own = 0.5 if worker == 2 else 0.1
            statistics.steps.add(reported_step(wall=0.51, phases={"forward": own, "wait": 0.51 - own}))
    advice = StrategyAdvice("Synchronous", Knobs(replaces_alone=True))
    assert advice.current(workers, someone_waits=True) is None, "it is looked for"
    eventually(lambda: advice.current(workers, someone_waits=True) is not None)
    assert advice.current(workers, someone_waits=False) is None
    monkeypatch.setattr("paceline_core.diagnosis.advice.compared", raises)
    another = StrategyAdvice("Synchronous", Knobs(replaces_alone=True))
    assert another.current(workers, someone_waits=True) is None
    eventually(lambda: "could not estimate whether another strategy would be faster" in caplog.text)
