"""Small gradients are summed over direct connections: by both of two workers, or else by rank 0."""

import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
import torch

from paceline.training.backends.all_reduce.direct_sum import MAX_BYTES, MAX_BYTES_OF_TWO, PeerLine, is_small

pytestmark = pytest.mark.slow

SUMS = """
import os, socket, sys, time, torch, torch.distributed as dist
from datetime import timedelta
from paceline.diagnosis.probe import failure
from paceline.training.backends.all_reduce.direct_sum import connect
rank, workers, file, count = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4])
seconds = timedelta(seconds=30)
if count % 1000 == 5:
    socket.setdefaulttimeout(0.001)  # of a script
star = connect(rank, workers, "127.0.0.1", dist.FileStore(file, workers), "first", seconds, seconds)
copies = [socket.socket(fileno=os.dup(each)) for each in star.descriptors()]  # as the observer of the connections has
generator = torch.Generator().manual_seed(rank)
for repeated in range(20):
    own = [torch.randn(count, generator=generator, dtype=d) for d in (torch.float32, torch.float64)]
    torch.save(own, f"{file}-own-{rank}-{repeated}")
    if (repeated + rank) % 5 == 0:
        time.sleep(0.02)  # the others send more than there is room for
    works = [star.sum(each) for each in own]  # both are under way at once
    for work in works:
        work.wait()
    torch.save(own, f"{file}-{rank}-{repeated}")
if rank == workers - 1:
    sys.exit()
input()  # The line comes when the last rank has exited.
work = star.sum(own[0])  # The connection is closed. Only wait() raises the error.
for again in (False, True):  # whoever clears up after the first failure waits once more
    try:
        work.wait()
    except RuntimeError as error:
        print(failure.broken_ring(error), failure.too_late(error), error)
"""


@pytest.mark.parametrize(("workers", "count"), [(2, 5), (2, 100_000), (4, 1000), (4, 100_000)])
@pytest.mark.sweep_except("2-5", "2-100000", "4-1000")
def test_direct_sum_is_rank_ordered_and_detects_exit(tmp_path: Path, workers: int, count: int) -> None:
    file = tmp_path / "sums"
    commands = [[sys.executable, "-c", SUMS, str(rank), str(workers), str(file), str(count)] for rank in range(workers)]
    started = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for command in commands
    ]
    try:
        started[-1].wait(120)
        for each in started[:-1]:
            print(file=each.stdin, flush=True)
        outputs = [each.communicate(timeout=60)[0].splitlines() for each in started]
    finally:
        for each in started:
            each.kill()
    assert [each.returncode for each in started] == [0] * workers
    for repeated in range(20):
        own = [torch.load(f"{file}-own-{rank}-{repeated}") for rank in range(workers)]
        for index in (0, 1):
            expected = own[0][index].clone()
            for each in own[1:]:
                expected += each[index]
            for rank in range(workers):
                assert torch.equal(torch.load(f"{file}-{rank}-{repeated}")[index], expected)
    assert [len(lines) for lines in outputs] == [2] * (workers - 1) + [0]
    assert all(line.startswith("True False a direct sum: Connection closed") for lines in outputs for line in lines), (
        outputs
    )


def test_a_broken_connection_raises_in_receive_and_not_in_send() -> None:
    """The ring can recover only from an error that is raised while it waits."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connection:
        connection.shutdown(socket.SHUT_WR)
        line = PeerLine(connection, timedelta(seconds=30))
        sent = line.send(b"gradient")
        with pytest.raises(RuntimeError, match="Connection closed"):
            line.receive(memoryview(bytearray(8)), sent)


LATE = """
import sys, torch, torch.distributed as dist
from datetime import timedelta
from paceline.diagnosis.probe import failure
from paceline.training.backends.all_reduce.direct_sum import connect
rank = int(sys.argv[1])
limit = timedelta(seconds=0.5)
star = connect(rank, 2, "127.0.0.1", dist.FileStore(sys.argv[2], 2), "first", timedelta(seconds=30), limit)
if rank:
    sys.stdin.read()  # and gives nothing
    sys.exit()
try:
    star.sum(torch.ones(3)).wait()
except RuntimeError as error:
    print(failure.broken_ring(error), failure.too_late(error), error)
"""


def test_direct_sum_times_out_on_silent_peer(tmp_path: Path) -> None:
    commands = [[sys.executable, "-c", LATE, str(rank), str(tmp_path / "s")] for rank in range(2)]
    first, other = (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for command in commands
    )
    output = first.communicate(timeout=60)[0]
    other.communicate(timeout=60)
    assert output.startswith("True True a direct sum: timed out"), output


STRANGER = """
import sys, torch, torch.distributed as dist
from datetime import timedelta
from paceline.training.backends.all_reduce.direct_sum import connect
store, seconds = dist.FileStore(sys.argv[1], 2), timedelta(seconds=30)
star = connect(0, 2, "127.0.0.1", store, "first", seconds, seconds)
total = torch.ones(3)
star.sum(total).wait()
print(total.tolist())
"""


def test_direct_sum_ignores_unknown_connections(tmp_path: Path) -> None:
    from datetime import timedelta

    import torch.distributed as dist

    from paceline.training.backends.all_reduce.direct_sum import connect

    seconds, store = timedelta(seconds=30), dist.FileStore(str(tmp_path / "s"), 2)
    with subprocess.Popen(
        [sys.executable, "-c", STRANGER, str(tmp_path / "s")], stdout=subprocess.PIPE, text=True
    ) as first:
        host, port, _ = store.get("first").decode().split(" ")
        for greeting in (b"", b"GET / HTTP/1.1\r\n\r\n", bytes(20)):
            with socket.create_connection((host, int(port))) as stranger:
                stranger.sendall(greeting)
        star = connect(1, 2, None, store, "first", seconds, seconds)
        assert star is not None
        star.sum(torch.ones(3)).wait()
        assert first.communicate(timeout=30)[0] == "[2.0, 2.0, 2.0]\n"
        star.close()


def test_direct_sum_takes_only_small_dense_tensors() -> None:
    assert is_small(torch.zeros(MAX_BYTES // 16), 4)
    assert not is_small(torch.zeros(MAX_BYTES // 16), 5)
    assert is_small(torch.zeros(MAX_BYTES_OF_TWO // 4), 2)
    assert not is_small(torch.zeros(MAX_BYTES_OF_TWO // 4 + 1), 2)
    assert not is_small(torch.eye(3).to_sparse(), 2)
