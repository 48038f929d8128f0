"""Invalid PULL and ROWS frames end their own connection, and change nothing on the server."""

from dataclasses import replace

import numpy
import pytest
import torch

from paceline.base.transport.frames import FrameKind, Header
from paceline.training.backends.parameter_server import row_codec
from paceline.training.backends.parameter_server.messages import PushEnd
from paceline.training.backends.parameter_server.server.executor import Executor, UpdateRules
from paceline.training.backends.parameter_server.server.incoming_push import IncomingPush
from paceline.training.backends.parameter_server.server.lane import Lane
from paceline.training.backends.parameter_server.server.worker_connections import own_shard
from paceline.training.model import table_layout
from paceline.training.model.embeddings import SeededTable
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import ProtocolError, UsageError
from paceline_core.lifecycle.launch import Role
from tests.support.inprocess import launch

SETTINGS = {"lr": 0.1}
TABLE = TensorInfo("weight", (300, 2), "float32")  # One server has 512 rows for it, of 8 bytes each.
SIGNATURE = Signature("SGD", (SETTINGS,), (), (), (), (), (), {}, tables=(TABLE,), table_groups=(0,))
SEEDED = (SeededTable(1, 1.0, None),)
LAUNCH = launch(Role.SERVER, workers=2, gradients={"connections": 2})
HEADER = Header(FrameKind.ROWS, bytes(16), step=1)


@pytest.fixture
def executor():
    shard, tables = own_shard(LAUNCH, SIGNATURE, [])
    found = Executor(shard, UpdateRules(reads_parameters=True, all_change_alike=True), lambda _: None, tables=tables)
    yield found
    found.stop()


def lane_of(executor, worker=0, number=0, seeded=SEEDED):
    return Lane(LAUNCH, executor, IncomingPush(buckets=0, connections=1), worker, number, seeded)


def joined(executor):
    lane = lane_of(executor)
    lane.join(replace(HEADER, kind=FrameKind.JOIN, step=0))
    return lane


def words(*numbers):
    return numpy.array(numbers, numpy.int64).tobytes()


def pull(lane, payload):
    header = replace(HEADER, kind=FrameKind.PULL, nbytes=len(payload))
    lane.pull_buffer(header)[:] = payload
    return lane.pull(header)


def push(lane, payload, step=1):
    sink = lane.sink(replace(HEADER, step=step, nbytes=len(payload)))
    sink.buffer[:] = payload
    sink.filled()


def test_valid_frames_are_served(executor):
    lane = joined(executor)
    count, rows = pull(lane, words(2, 0, 299))
    assert (count, bytes(rows)) == (2, executor.tables.parts[0].weights.values[[0, 299]].numpy().tobytes())
    push(lane, words(1, 1, 7) + bytes(8))
    assert lane.commit(HEADER, PushEnd([], [SETTINGS])).rows == 1


@pytest.mark.parametrize(
    ("count", "ids", "reason"),
    [
        (1, [512], "bad_payload"),
        (1, [-1], "bad_payload"),
        (2, [5, 5], "bad_payload"),
        (3, [1, 1 << 40, 2], "bad_payload"),
        (-1, [], "bad_size"),
        (1 << 62, [1], "bad_size"),
        (1, [1, 2], "bad_size"),
        (600, range(600), "too_large"),
    ],
)
def test_invalid_ids_are_refused(executor, count, ids, reason):
    lane = joined(executor)
    for send, payload in ((pull, words(count, *ids)), (push, words(count, 1, *ids) + bytes(8 * len(ids)))):
        with pytest.raises(ProtocolError) as refusal:
            send(lane, payload)
        assert refusal.value.reason == reason


def test_frames_out_of_turn_are_refused(executor):
    row = words(1, 0, 7) + bytes(8)
    with pytest.raises(ProtocolError, match="before worker 0 has joined"):
        pull(lane_of(executor), words(0))
    with pytest.raises(ProtocolError, match="only worker 0"):
        push(lane_of(executor, worker=1), row, step=0)
    with pytest.raises(ProtocolError, match="how each table is initialized"):
        lane_of(executor, seeded=()).join(replace(HEADER, step=0))
    lane = joined(executor)
    with pytest.raises(ProtocolError, match="only once"):
        push(lane, row, step=0)
    with pytest.raises(ProtocolError, match="carries no embedding tables"):
        pull(lane_of(executor, number=1), words(0))
    with pytest.raises(ProtocolError, match="fewer ids than it counts"):
        pull(lane, b"")
    with pytest.raises(ProtocolError, match="lacks the gradients of its tables"):
        lane.commit(HEADER, PushEnd([], [SETTINGS]))


def test_pull_for_too_many_bytes_is_refused(executor, monkeypatch):
    monkeypatch.setattr(row_codec, "MAX_BYTES", 100)
    wide = table_layout.Bank(64, "float32", 0, (0,), (0, 1))
    with pytest.raises(ProtocolError, match="more than 100 bytes of rows"):
        row_codec.decode_pull(numpy.frombuffer(words(1, 0), numpy.uint8), [wide], servers=1)


@pytest.mark.parametrize(
    "change",
    [
        {"table_groups": [1]},
        {"table_groups": []},
        {"tables": [{"name": "weight", "shape": [3], "dtype": "float32"}]},
        {"tables": [{"name": "weight", "shape": [3, 0], "dtype": "float32"}]},
        {"tables": [{"name": "weight", "shape": [3, 2], "dtype": "int64"}]},
    ],
)
def test_invalid_table_in_a_signature_is_refused(change):
    with pytest.raises(ValueError, match=r"not a valid table|zip"):
        Signature.from_json(SIGNATURE.to_json() | change)


def test_server_refuses_an_optimizer_that_changes_all_rows():
    with pytest.raises(UsageError, match="momentum=0"):
        own_shard(LAUNCH, replace(SIGNATURE, settings=({"lr": 0.1, "momentum": 0.9},)), [])


@pytest.mark.parametrize("largest", [50, 1 << 62])
def test_keys_are_grouped_in_a_stable_order(largest):
    keys = torch.randint(5, (40,), generator=torch.Generator().manual_seed(0)).numpy() * (largest // 4)
    groups = table_layout.grouped(keys)
    assert groups.order.tolist() == keys.argsort(kind="stable").tolist()
    assert groups.unique.tolist() == sorted(set(keys.tolist()))
    assert groups.unique[groups.inverse()].tolist() == keys.tolist()
