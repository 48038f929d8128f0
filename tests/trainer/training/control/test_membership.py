"""Membership tracks connected, departed, lost and replaced workers."""

import shutil
import socket
import struct
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.training.checkpoint.random_states import random_states
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.control.membership import Membership
from paceline.training.control.server_shell import TICK_SECONDS
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.strategies import STRATEGIES
from tests.support import checkpoint_folder
from tests.support.inprocess import Served, Trainee, equal
from tests.support.runs import Run, eventually
from tests.support.script_edits import edited
from tests.support.trainer.failures import with_line

pytestmark = pytest.mark.slow


def test_wait_ends_when_the_waiter_disconnects() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        peer = socket.create_connection(listener.getsockname())
        channel = Channel(listener.accept()[0], bytes(16), "worker-1", 10)
    membership = Membership(2, 1.0)
    assert membership.wait_for(lambda: True, 0, channel)
    assert not membership.wait_for(lambda: False, 0.01, channel)
    peer.close()
    with pytest.raises(PeerLost, match="worker-1 is gone"):
        membership.wait_for(lambda: False, 3600, channel)  # longer than the test may run
    channel.close()


def membership_of(*connected: tuple[int, int]) -> Membership:
    """Return a two-worker membership with these (worker, incarnation) pairs connected."""
    membership = Membership(2, timeout=5, replaced=True)
    for worker, incarnation in connected:
        membership.connected(worker, incarnation)
    return membership


def test_exit_after_script_end_is_not_a_crash() -> None:
    """The process may exit after reporting the end of its script but before its leave is recorded."""
    membership = Membership(2, timeout=5, replaced=True, in_ring=True)
    membership.connected(1, 0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        membership.watch_process(1, 0, *listener.getsockname())
        eventually(lambda: "process-end" in {thread.name for thread in threading.enumerate()})
        membership.script_ended(1, is_done=True)
    eventually(lambda: "process-end" not in {thread.name for thread in threading.enumerate()})
    assert membership.exited() == set()
    membership.leave(1, 0)


@pytest.mark.parametrize("is_killed", [True, False])
def test_only_a_dead_process_is_lost_immediately(is_killed: bool) -> None:
    membership = membership_of((0, 0), (1, 0))
    text = "from paceline.base.transport.process_port import ProcessPort\nprint(ProcessPort('127.0.0.1').number, flush=True)\ninput()"
    worker = subprocess.Popen([sys.executable, "-c", text], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with worker:
        assert worker.stdout is not None
        membership.watch_process(1, 0, "127.0.0.1", int(worker.stdout.readline()))
        if is_killed:
            worker.kill()
            worker.wait()
        assert membership.overdue(at_once={1}) == []
        membership.disconnected(1)
        assert membership.overdue() == [], "another may come in its place before the others notice"
        assert membership.overdue(at_once={1}) == [1] * is_killed
        worker.kill()


def test_killed_worker_is_detected_before_disconnect() -> None:
    membership = Membership(2, timeout=5, replaced=True, in_ring=True)
    text = """
import os
from paceline.base.transport.process_port import ProcessPort
port, files = ProcessPort("127.0.0.1").number, os.listdir("/proc/self/fd")
print(port, sum(os.path.exists(f"/proc/self/fd/{each}") for each in files), flush=True)
input()
"""
    worker = subprocess.Popen([sys.executable, "-c", text], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with worker:
        assert worker.stdout is not None
        port, files = map(int, worker.stdout.readline().split())
        assert files == 3, "only one thread has the port, so that it closes when that thread ends"
        for other in (0, 1):
            membership.connected(other, 0)
        membership.watch_process(1, 0, "127.0.0.1", port)
        assert membership.exited() == set()
        worker.kill()
        eventually(lambda: membership.exited() == {1})
    assert membership.overdue() == []
    assert membership.overdue(at_once={1}) == [1]
    assert membership.exited() == set()


def test_process_watch_reconnects_after_a_cut() -> None:
    membership = Membership(2, timeout=5, replaced=True, in_ring=True)
    membership.connected(1, 0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        membership.watch_process(1, 0, *listener.getsockname())
        for _ in range(3):  # whether it listens, the connection that is cut, and whether it listens still
            listener.accept()[0].close()
        again, _ = listener.accept()
        assert membership.exited() == set()
    again.close()
    eventually(lambda: membership.exited() == {1})


def test_unreachable_process_port_implies_no_exit() -> None:
    membership = membership_of((0, 0), (1, 0))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    membership.watch_process(1, 0, "127.0.0.1", port)
    membership.disconnected(1)
    assert membership.overdue(at_once={1}) == []


def test_run_waits_for_replacement_of_departed_worker() -> None:
    membership = membership_of((0, 0), (1, 0))
    membership.leave(1, 0)
    membership.connected(1, 9)
    membership.leave(0, 0)
    assert not membership.finished()
    membership.leave(1, 9)
    assert membership.finished()


def test_late_leave_does_not_apply_to_replacement() -> None:
    membership = membership_of((0, 0), (1, 0), (1, 9))
    membership.leave(0, 0)
    membership.leave(1, 0)
    assert not membership.finished()


def test_leave_survives_a_reconnect() -> None:
    membership = membership_of((0, 0), (1, 3))
    membership.leave(1, 3)
    membership.connected(1, 3)
    membership.leave(0, 0)
    assert membership.finished()


@pytest.fixture
def timeouts() -> Timeouts:
    return Timeouts()


@pytest.fixture(params=[1, 2])
def shards(request: pytest.FixtureRequest, timeouts: Timeouts) -> Iterator[list[Served]]:
    options = {
        "strategy": "Asynchronous",
        "replaced": True,
        "workers": 2,
        "shards": request.param,
        "timeouts": timeouts,
    }
    servers = [Served(**options)]
    if request.param == 2:
        servers.append(Served(addresses=servers[0].address, ordinal=1, **options))
    yield servers
    for server in servers:
        server.stop()


def a_worker(shards: list[Served], ordinal: int, incarnation: int = 0) -> Trainee:
    options = {"strategy": "Asynchronous", "workers": 2, "shards": len(shards), "ordinal": ordinal}
    return Trainee(",".join(s.address for s in shards), width=4, incarnation=incarnation, **options)


def two_workers(shards: list[Served]) -> Iterator[Trainee]:
    with ThreadPoolExecutor(2) as pool:
        yield from pool.map(lambda ordinal: a_worker(shards, ordinal), range(2))


def assert_clean_exit(shards: list[Served]) -> None:
    for shard in shards:
        shard.thread.join(20)
        assert not shard.thread.is_alive()
        assert shard.error is None


def test_shards_serve_replacement_until_it_finishes(shards: list[Served]) -> None:
    first, second = two_workers(shards)
    for each in (first, second):
        each.steps(range(2))
    second.weights()  # its script ended well, but its pod was evicted, say, and is recreated
    third = a_worker(shards, 1, incarnation=9)
    third.steps(range(2))
    first.weights()
    assert shards[0].service.membership.members[1].activity == "training"
    third.steps(range(2, 30))
    third.weights()
    assert_clean_exit(shards)
    assert shards[0].service.statistics.version == 34


@pytest.mark.parametrize("timeouts", [Timeouts(worker_grace=0.0)], ids=["no grace"])
def test_worker_marked_lost_can_reconnect_and_continue(shards: list[Served]) -> None:
    first, second = two_workers(shards)
    for each in (first, second):
        each.steps(range(2))
    second.vanish()
    eventually(lambda: 1 in shards[0].service.membership.lost)
    second.steps(range(2, 5))
    assert second.session.last is not None
    assert second.session.last.accepted
    assert shards[0].service.statistics.version == 7
    for each in (first, second):
        each.weights()
    assert_clean_exit(shards)


def test_replacement_fetches_the_newest_parameters(shards: list[Served]) -> None:
    first, second = two_workers(shards)
    second.steps(range(4))
    second.vanish()
    third = a_worker(shards, 1, incarnation=9)
    first.steps(range(5))
    (exchange,) = third.session.exchanges
    exchange.replace_lost_worker(3)
    assert exchange.steps_to_replay == 1
    exchange.refetch()
    newest = dict(first.model.named_parameters())
    assert equal(dict(third.model.named_parameters()), newest)
    first.steps(range(5, 7))
    third.steps(range(1))  # the one that was made
    assert equal(dict(third.model.named_parameters()), newest)
    for each in (first, third):
        each.weights()
    assert_clean_exit(shards)
    assert shards[0].service.statistics.version == 11


@pytest.mark.parametrize("timeouts", [Timeouts(worker_grace=0.0, refusal=0.0)], ids=["no grace"])
def test_shards_wait_for_the_last_lost_worker(shards: list[Served]) -> None:
    first, second = two_workers(shards)
    for each in (first, second):
        each.steps(range(2))
    second.vanish()
    eventually(lambda: 1 in shards[0].service.membership.lost)
    first.weights()
    eventually(lambda: 0 in shards[-1].service.membership.left)
    for shard in shards:
        shard.thread.join(5 * TICK_SECONDS)
        assert shard.thread.is_alive()
    third = a_worker(shards, 1, incarnation=9)
    third.steps(range(2))
    third.weights()
    assert_clean_exit(shards)
    assert shards[0].service.statistics.version == 6


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.sweep_except("1-Synchronous", "2-DelayAdaptive")
def test_connection_reset_in_long_step_loses_no_worker(strategy: str, count: int) -> None:
    grace = 2.0
    options = {"strategy": strategy, "workers": 2, "shards": count, "timeouts": Timeouts(worker_grace=grace)}
    servers = [Served(**options)]
    servers += [Served(addresses=servers[0].address, ordinal=1, **options) for _ in range(count - 1)]
    addresses = ",".join(s.address for s in servers)
    with ThreadPoolExecutor(2) as pool:
        workers = list(pool.map(lambda k: Trainee(addresses, width=4, ordinal=k, **options), range(2)))
        list(pool.map(lambda w: w.steps(range(2)), workers))
        for server in servers:
            reset(server, "worker-1")
        threading.Event().wait(2 * grace)  # the long step
        assert [s.service.membership.lost for s in servers] == [set()] * count
        list(pool.map(lambda w: w.steps(range(2, 4)), workers))
        list(pool.map(lambda w: w.weights(), workers))
    assert_clean_exit(servers)
    applied = [w.applied + w.rejected.total() for w in servers[0].service.statistics.workers.values()]
    assert applied == [4, 4]


def reset(server: Served, peer: str) -> None:
    """Reset each TCP connection from this peer."""
    for channel in list(server.service.acceptor._channels):
        if channel is not None and channel.peer == peer:
            with suppress(OSError):  # The server may just have closed it.
                channel.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            channel.close()


def test_lost_worker_is_awaited_and_replaced() -> None:
    server = Served(strategy="Asynchronous", replaced=True, timeouts=Timeouts(worker_grace=0.0))
    first = Trainee(server.address, width=4, strategy="Asynchronous")
    first.steps(range(3))
    first.vanish()
    with server.service.membership.changed:
        assert server.service.membership.changed.wait_for(lambda: server.service.membership.lost, 20)
    second = Trainee(server.address, width=4, strategy="Asynchronous", incarnation=9)
    assert equal(dict(second.model.named_parameters()), dict(first.model.named_parameters())), (
        "no first parameters again"
    )
    second.steps(range(3, 6))
    second.weights()
    server.thread.join(20)
    assert not server.thread.is_alive(), "the replacement was the last"
    assert (server.error, server.service.statistics.version) == (None, 6)


def test_synchronous_peers_learn_which_worker_was_lost() -> None:
    server = Served(workers=2, timeouts=Timeouts(worker_grace=0.0))
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda w: Trainee(server.address, width=4, workers=2, ordinal=w), range(2))
    second.vanish()
    with pytest.raises(PeerLost, match="worker-1 was lost: its connections broke"):
        first.steps(range(1))
    first.vanish()
    server.stop()


def test_checkpoint_uses_last_snapshot_of_lost_worker(tmp_path: Path) -> None:
    """The checkpoint does not wait for the lost worker's replacement."""
    options: dict[str, Any] = {"workers": 2, "strategy": "Asynchronous", "timeouts": Timeouts(short_worker_grace=0.1)}
    server = Served(replaced=True, checkpoint={"everySteps": 3, "to": str(tmp_path)}, **options)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda w: Trainee(server.address, width=4, ordinal=w, **options), range(2))
    server.service.reports.store_snapshot(Header(FrameKind.KEPT, bytes(16), 1, 0, 1, bucket=1), b"its place")
    second.vanish()
    eventually(lambda: server.service.membership.absent() == {1})
    first.steps(range(3))
    server.service.checkpoints.add_worker_state(0, 3, b"a state")
    eventually(lambda: bool(checkpoint_folder.complete(tmp_path / "test")))
    (saved,) = checkpoint_folder.complete(tmp_path / "test")
    assert (saved / "worker-1.state").read_bytes() == b"its place"
    first.weights()
    server.stop()


def test_replacement_ignores_outdated_checkpoint_state(tmp_path: Path) -> None:
    """The checkpoint may be deleted by then, so a replacement without a snapshot restarts its script."""
    options: dict[str, Any] = {"strategy": "Asynchronous", "checkpoint": {"everySteps": 3, "to": str(tmp_path)}}
    server = Served(**options)
    first = Trainee(server.address, width=4, **options)
    first.steps(range(3))
    server.service.checkpoints.add_worker_state(0, 3, b"a state")
    eventually(lambda: bool(checkpoint_folder.complete(tmp_path / "test")))
    first.weights()
    server.stop()
    (saved,) = checkpoint_folder.complete(tmp_path / "test")
    server = Served(replaced=True, resume=str(saved), **options)
    second = Trainee(server.address, width=4, **options)
    assert second.session.control.fetch_snapshot() == (b"a state", False)
    second.steps(range(1))
    second.vanish()
    shutil.rmtree(saved)
    third = Trainee(server.address, width=4, incarnation=9, **options)
    assert third.session.control.fetch_snapshot() == (b"", False)
    third.weights()
    server.stop()


def synchronous_training() -> tuple[Served, Trainee, Trainee]:
    """Return a checkpointing server and its two workers after two steps, with snapshots stored."""
    server = Served(workers=2, replaced=True, checkpoint={"everySteps": 1000, "to": "/nowhere"})
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda w: Trainee(server.address, width=4, workers=2, ordinal=w), range(2))
        list(pool.map(lambda trainee: trainee.steps(range(2)), (first, second)))
    snapshot = WorkerSnapshot(steps=[2], positions={}, random=random_states()).encode()
    for worker in range(2):
        server.service.reports.store_snapshot(Header(FrameKind.KEPT, bytes(16), worker, 0, 1, bucket=1), snapshot)
    return server, first, second


def test_replacement_may_reconnect_repeatedly() -> None:
    server, first, second = synchronous_training()
    second.vanish()
    third = Trainee(server.address, width=4, workers=2, ordinal=1, incarnation=9)
    server.service.reports.store_snapshot(Header(FrameKind.KEPT, bytes(16), 1, 9, 2, bucket=1), b"its own")
    with ThreadPoolExecutor(2) as pool:
        for number in range(2, 5):
            reset(server, "worker-1")
            eventually(lambda: server.service.membership.connected_workers() == 2)
            list(pool.map(lambda trainee, n=number: trainee.steps(range(n, n + 1)), (first, third)))
        list(pool.map(lambda trainee: trainee.weights(), (first, third)))
    assert_clean_exit([server])
    assert server.service.statistics.version == 5


def test_replacement_ignores_buffers_of_unapplied_push() -> None:
    server, first, second = synchronous_training()
    executor = server.service.executors[0]
    before = executor.untrained.all()

    def step_alone() -> None:
        with pytest.raises(PeerLost):
            first.steps(range(2, 3))

    alone = threading.Thread(target=step_alone)
    alone.start()
    eventually(lambda: 0 in executor.pushes)
    assert executor._sent_untrained[0][1], "the statistics of its forward pass"
    first.vanish()
    again = Trainee(server.address, width=4, workers=2, incarnation=9)
    assert executor.untrained.all() == before
    assert equal(dict(again.model.named_buffers()), dict(second.model.named_buffers()))
    second.vanish()
    again.vanish()
    server.stop()
    alone.join(30)


EXITS = with_line("STEP", "if paceline.rank() == 1 and step == 3: import sys; sys.exit(CODE)")
CRASHES = with_line("STEP", "if paceline.rank() == 1 and step == 3: raise ValueError('only me')")
CAUGHT = f"""
import sys
try:
{textwrap.indent(CRASHES, "    ")}
except Exception as error:
    sys.exit(CODE)
"""


@pytest.mark.parametrize(
    ("script", "strategy", "code", "message"),
    [
        (EXITS, "Synchronous", "3", "worker-1: exited with code 3"),
        (EXITS, "AllReduce", "3", "worker-1: exited with code 3"),
        (EXITS, "Synchronous", "'no data'", "worker-1: SystemExit: no data"),
        (CAUGHT, "Synchronous", "1", "worker-1: ValueError: only me"),
        (CAUGHT, "AllReduce", "1", "worker-1: ValueError: only me"),
        (CAUGHT, "AllReduce", "f'failed: {error}'", "worker-1: SystemExit: failed: only me"),
    ],
)
@pytest.mark.sweep_except(
    "script0-Synchronous-3-worker-1: exited with code 3", "script3-Synchronous-1-worker-1: ValueError: only me"
)
def test_nonzero_sys_exit_fails_the_run(run: Run, script: str, strategy: str, code: str, message: str) -> None:
    outcome = run(edited(script, {"CODE": code}), strategy=strategy)
    assert outcome.code == 1, outcome.output
    assert message in outcome.output
    assert outcome.result["version"] <= 3, "the others continued without it"
