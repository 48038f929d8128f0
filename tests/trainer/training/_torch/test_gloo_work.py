"""A wait on a gloo operation ends when its connections close, even if gloo does not fail the operation."""

import socket
import subprocess
import sys
import textwrap

import pytest

from paceline.base.transport import tcp_state
from paceline.training._torch.gloo_work import RingWork

pytestmark = pytest.mark.slow

# A wait checks the connections after each slice, so the other rank can tell from the checks how long it has waited.
COUNTED_SLICES = """
import sys, time, torch, torch.distributed as dist
from datetime import timedelta
rank, file, is_closed = int(sys.argv[1]), sys.argv[2], False
shared = dist.FileStore(f"{file}-shared", 2)
def has_ended():
    shared.add(f"slices of {rank}", 1)
    return is_closed
def let_the_other_wait(slices):
    awaited = shared.add(f"slices of {1 - rank}", 0) + slices
    while shared.add(f"slices of {1 - rank}", 0) < awaited: time.sleep(0.02)
"""
WAITS = (
    COUNTED_SLICES
    + """
from paceline.training._torch.gloo_work import RingWork
dist.init_process_group("gloo", f"file://{file}", rank=rank, world_size=2, timeout=timedelta(seconds=40))
group = dist.distributed_c10d._get_default_group()
total = torch.ones(3)
if rank == 0:
    RingWork(group.allreduce([total]), group, has_ended).wait()
    print(total.tolist())
    is_closed = True
    try:
        RingWork(group.allreduce([total]), group, has_ended).wait()
    except RuntimeError as error:
        print(error)
else:
    let_the_other_wait(slices=2)
    group.allreduce([total]).wait()
    sys.stdin.read()  # and makes no second step
"""
)


def of_two(script: str, *arguments: str) -> list[str]:
    """Run the script as two ranks, and return rank 0's output. Rank 1 stays alive until rank 0 exits."""

    def started(rank: int) -> "subprocess.Popen[str]":
        command = [sys.executable, "-c", textwrap.dedent(script), str(rank), *arguments]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    with started(1) as other, started(0) as first:
        try:
            output, _ = first.communicate(timeout=30)  # an operation's own time-out is 40 s
        finally:
            first.kill()
            other.kill()
    assert first.returncode == 0
    return [line for line in output.splitlines() if not line.startswith("[Gloo] Rank")]  # torch 2.8 prints these.


def test_wait_ends_only_when_the_connection_closes(tmp_path: object) -> None:
    assert of_two(WAITS, f"{tmp_path}/store") == [
        "[2.0, 2.0, 2.0]",
        "gloo: Connection closed by peer, while an operation was waiting",
    ]


GIVES = (
    COUNTED_SLICES
    + """
from paceline.base._torch.process_groups import first_timeout, set_timeout
from paceline.training.backends.all_reduce.process_group import RingGroup
late = int(sys.argv[3])
shared.set(str(rank), "")  # One may take longer to import torch than a group has to connect.
shared.wait([str(1 - rank)])
dist.init_process_group("gloo", f"file://{file}", rank=rank, world_size=2, timeout=first_timeout(timedelta(seconds=2), timedelta(seconds=40)))
set_timeout(timedelta(seconds=40))  # as when a ring is rebuilt
group = RingGroup(dist.distributed_c10d._get_default_group(), None, timedelta(seconds=40), has_ended)
total = torch.ones(3)
if rank == late:
    let_the_other_wait(slices=10)  # Longer than the group had to connect.
group.allreduce([total]).wait()
if rank == late:
    let_the_other_wait(slices=10)
if rank == 0:
    print(len(group.receive(1)))
    is_closed = True
    try:
        group.receive(1)
    except RuntimeError as error:
        print(error)
else:
    group.send(bytes(30_000_000), 0)
    sys.stdin.read()  # and sends nothing more
"""
)


@pytest.mark.parametrize("late", [0, 1])
def test_send_and_receive_tolerate_a_slow_peer(tmp_path: object, late: int) -> None:
    assert of_two(GIVES, f"{tmp_path}/store", str(late)) == [
        "30000000",
        "gloo: Connection closed by peer, while an operation was waiting",
    ]


CONNECTS = """
import sys, socket, torch, torch.distributed as dist
from datetime import timedelta
from types import SimpleNamespace
from paceline.training.backends.all_reduce.process_group import GroupMaker
class Store(dist.FileStore):
    def multi_get(self, keys): return [self.get(key) for key in keys]
rank, file, own, make = int(sys.argv[1]), sys.argv[2], [], dist.init_process_group
def connects(*given, **named):
    made = make(*given, **named)
    metrics.close()
    own.extend([socket.create_connection(elsewhere), scraped.accept()[0]])
    return made
with socket.create_server(("127.0.0.1", 0)) as scraped, socket.create_server(("127.0.0.1", 0)) as service:
    metrics, elsewhere = socket.create_connection(scraped.getsockname()), service.getsockname()
    dist.init_process_group = connects
    maker = GroupMaker(SimpleNamespace(ordinal=rank, world_size=2), Store(file, 2), "gloo", torch.device("cpu"), timedelta(seconds=20))
    found = maker.make_default()
    print(len(found), found & {each.fileno() for each in own}, flush=True)
    *_, more = maker.make(0)
    print(len(more), found & more, flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(not tcp_state.KNOWN, reason="machine: only Linux reports the state of a TCP connection")
def test_process_group_does_not_track_unrelated_sockets(tmp_path: object) -> None:
    """A metrics scrape closes quickly, and would otherwise end every wait."""
    assert of_two(CONNECTS, f"{tmp_path}/store") == ["1 set()", "2 set()"]  # gloo's, and that of small sums


REBUILT = """
import sys, torch, torch.distributed as dist
from datetime import timedelta
from types import SimpleNamespace
from paceline.training.backends.all_reduce.process_group import GroupMaker
class Store(dist.HashStore): pass
launch = SimpleNamespace(ordinal=0, world_size=1)
maker = GroupMaker(launch, Store(), "gloo", torch.device("cpu"), timedelta(seconds=20))
for maker.generation in range(5):
    maker.make_default()
    dist.destroy_process_group()
sys.stderr = sys.stdout
raise ValueError("of the script")
"""


def test_traceback_has_one_rank_prefix_after_regrouping() -> None:
    done = subprocess.run([sys.executable, "-c", REBUILT], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.splitlines()[-1] == "[rank0]: ValueError: of the script", done.stderr


class EndsAtTheTimeOut:
    """A fake gloo operation that completes just as a wait for it times out."""

    def __init__(self, failure: str | None) -> None:
        self._failure, self._is_over = failure, False

    def is_completed(self) -> bool:
        """Return True once the operation has ended."""
        return self._is_over

    def wait(self, _: object) -> None:
        """Time out on the first call, then succeed or raise the failure."""
        if not self._is_over:
            self._is_over = True
            raise RuntimeError("Operation timed out!")
        if self._failure is not None:
            raise RuntimeError(self._failure)


@pytest.mark.parametrize("has_ended", [False, True])
def test_operation_completing_at_the_timeout_succeeds(has_ended: bool) -> None:
    RingWork(EndsAtTheTimeOut(None), None, lambda: has_ended).wait()
    with pytest.raises(RuntimeError, match="reset by peer"):
        RingWork(EndsAtTheTimeOut("Connection reset by peer"), None, lambda: has_ended).wait()


@pytest.mark.skipif(not tcp_state.KNOWN, reason="machine: only Linux reports the state of a TCP connection")
@pytest.mark.parametrize("end", [lambda a, b: a.shutdown(socket.SHUT_RDWR), lambda a, b: b.close()])
def test_close_is_detected_from_either_end(end: object) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        a = socket.create_connection(server.getsockname())
        b, _ = server.accept()
        with a, b:
            assert not tcp_state.has_ended(a)
            assert not tcp_state.has_ended(server)
            end(a, b)  # type: ignore[operator]
            assert tcp_state.has_ended(a)
