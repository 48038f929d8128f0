"""A push that is resent after a broken connection is applied once."""

import random
import threading
from types import SimpleNamespace

import pytest

from paceline.base.transport import retries
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.retries import ATTEMPTS, persist
from paceline.training.backends.parameter_server.client.shard_connection import Commit, answers
from paceline_core.errors import PacelineError, PeerLost, ProtocolError, Unreachable
from tests.support.inprocess import Cutting, Served, equal, train
from tests.support.seeds import chosen_seed

pytestmark = pytest.mark.slow

STEPS = 30


@pytest.mark.parametrize("attempt", range(5))
@pytest.mark.sweep_except("0", "1")
def test_retried_push_is_never_applied_twice(attempt: int) -> None:
    plain = Served()
    expected = train(plain.address, STEPS)
    plain.stop()
    seed = chosen_seed()
    print(f"seed {seed}")
    server = Served()
    relay = Cutting(server.address, random.Random(seed), cuts=12)
    try:
        found = train(relay.address, STEPS)
    finally:
        relay.close()
        server.stop()
    assert server.service.statistics.version == STEPS
    assert server.service.membership.left == {0}
    assert equal(found, expected)


class MinimumRandom(random.Random):
    """A generator whose `randrange` always returns the minimum."""

    def randrange(self, start: int, *_: object) -> int:
        return start


def test_training_survives_a_burst_of_cut_connections() -> None:
    server = Served()
    relay = Cutting(server.address, MinimumRandom(), cuts=2 * ATTEMPTS)
    try:
        train(relay.address, steps=2, width=4)
    finally:
        relay.close()
        server.stop()
    assert (server.error, server.service.statistics.version) == (None, 2)


def test_intermittent_breaks_do_not_exhaust_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """For example, the coordinator is lost repeatedly while the workers wait for a peer."""
    now, breaks = 0.0, 50
    monkeypatch.setattr(retries, "time", SimpleNamespace(monotonic=lambda: now, sleep=lambda _: None))

    def waits() -> str:
        nonlocal now, breaks
        now, breaks = now + 3.0, breaks - 1
        if breaks:
            raise PeerLost("coordinator-0 closed the connection")
        return "an answer"

    assert persist(waits, 10.0, since=lambda: now - 2.0) == "an answer"
    breaks = 50
    with pytest.raises(PeerLost):  # none was ever open
        persist(waits, 10.0)


def from_peer() -> PacelineError:
    error = PeerLost("worker-1 was lost")
    error.from_peer = True
    return error


def too_slow() -> PacelineError:
    error = PeerLost("ps-0 did not answer within 60 s")
    error.__cause__ = TimeoutError()
    return error


BROKEN, CUT = PeerLost("the connection broke"), ProtocolError("truncated", "closed in the middle of a frame")


@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        (BROKEN, ATTEMPTS),
        (CUT, ATTEMPTS),
        (Unreachable("nobody is there"), 1),
        (from_peer(), 1),
        (too_slow(), 1),
        (ProtocolError("bad_magic", "speaks something else"), 1),
    ],
    ids=str,
)
def test_only_transient_errors_are_retried(
    error: PacelineError, attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "FIRST_PAUSE_SECONDS", 0.0)
    tried = 0

    def attempt() -> None:
        nonlocal tried
        tried += 1
        raise error

    with pytest.raises(type(error)):
        persist(attempt, 0.0)
    assert tried == attempts


def a_commit() -> Commit:
    return Commit(Header(FrameKind.COMMIT, bytes(16)), None)


@pytest.mark.parametrize("failed", [0, 1, 2])
def test_failed_commit_raises_while_others_are_pending(failed: int) -> None:
    commits = [a_commit() for _ in range(3)]
    commits[failed].answer.set_exception(BROKEN)
    with pytest.raises(PeerLost, match="the connection broke"):
        answers(commits)  # the other two are never answered


def test_peer_reported_cause_beats_a_connection_error() -> None:
    commits = [a_commit() for _ in range(3)]
    commits[0].answer.set_exception(BROKEN)
    threading.Timer(0.1, lambda: commits[2].answer.set_exception(from_peer())).start()
    with pytest.raises(PeerLost, match="worker-1 was lost"):
        answers(commits)
