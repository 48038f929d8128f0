"""How the workers of a broken ring meet at the coordinator, and what becomes of a ring that was being made then."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import pytest

from paceline.backends.all_reduce.repair.regrouping import Arrival, Regrouping, StartBarrier
from paceline.control.key_value_store import Keys, Requester
from paceline.control.membership import Membership
from paceline.transport.channel import Channel
from paceline.transport.messages import plain
from paceline_core.errors import PeerLost, RingMadeAnew
from tests.support.runs import eventually
from tests.support.trainer.messages import store_request
from tests.support.trainer.regrouping import Peer

NEWCOMER = {"before": -1, "told": None}


def asker(worker: int, incarnation: int = 0, peer: Peer | None = None) -> Requester:
    return Requester(worker, incarnation, 1, cast(Channel, peer or Peer()))


def told(updates: int) -> dict[str, Any]:
    return {"before": 0, "told": {"updates": [updates]}}


class Together:
    """Workers that ask at the same time; `answers` has what each was told, or the error."""

    def __init__(self, asks: Callable[[Requester, dict[str, Any]], Any]) -> None:
        self._asks, self.answers = asks, dict[str, Any]()
        self._threads: list[threading.Thread] = []

    def ask(self, name: str, who: Requester, asked: dict[str, Any]) -> None:
        def runs() -> None:
            try:
                self.answers[name] = self._asks(who, asked)
            except PeerLost as error:
                self.answers[name] = error

        thread = threading.Thread(target=runs)
        self._threads.append(thread)
        thread.start()

    def ended(self) -> dict[str, Any]:
        for thread in self._threads:
            thread.join(30)
            assert not thread.is_alive()
        return self.answers


def regroup(regrouping, requester, request, **callbacks):
    """Regroup with a request and an answer in their JSON form."""
    return plain(regrouping.regroup(requester, store_request("regroup", **request), **callbacks))


def of(workers: int, patience: float = 20.0, **told: Callable[[int], None]) -> tuple[Membership, Regrouping]:
    membership = Membership(workers, patience, replaced=True, in_ring=True)
    for worker in range(workers):
        membership.connected(worker, 0)
    return membership, Regrouping(membership, patience, **told)


def test_all_meet_and_hear_of_all() -> None:
    retired, joined = list[int](), list[int]()
    membership, regrouping = of(3, retire=retired.append)
    assert not regrouping.is_replacement(asker(1))
    membership.connected(1, 1)
    assert regrouping.is_replacement(asker(1, 1))
    together = Together(partial(regroup, regrouping, joined=joined.append))
    together.ask("0", asker(0), told(7))
    together.ask("2", asker(2), told(8))
    together.ask("1", asker(1, 1), NEWCOMER)
    answers = together.ended()
    assert answers["0"] == answers["1"] == answers["2"]
    assert answers["0"]["generation"] == 1
    assert answers["0"]["members"] == {"0": {"updates": [7]}, "1": None, "2": {"updates": [8]}}
    assert (regrouping.updates, retired, joined) == (8, [0], [1])
    assert regroup(regrouping, asker(0), told(7))["generation"] == 1, "it asks once more, over another connection"


def test_a_newcomer_whose_ring_broke_before_it_was_given_anything_meets_the_others_again() -> None:
    membership, regrouping = of(2)
    membership.connected(1, 1)
    together = Together(partial(regroup, regrouping))
    together.ask("0", asker(0), told(7))
    together.ask("1", asker(1, 1), NEWCOMER)
    assert together.ended()["1"]["generation"] == 1
    together = Together(partial(regroup, regrouping))
    together.ask("1", asker(1, 1), {"before": 1, "told": None})
    eventually(lambda: regrouping.waiting() == {1})
    together.ask("0", asker(0), told(7) | {"before": 1})
    answer = together.ended()["1"]
    assert (answer["generation"], answer["members"]["1"]) == (2, None)


def test_who_has_died_while_it_waited_is_not_counted_when_the_last_comes() -> None:
    membership, regrouping = of(2)
    membership.connected(1, 1)
    dead, together = Peer(), Together(partial(regroup, regrouping))
    together.ask("dead", asker(1, 1, dead), NEWCOMER)
    eventually(lambda: regrouping.waiting() == {1})
    dead.broken = True
    together.ask("0", asker(0), told(7))
    eventually(lambda: regrouping.waiting() == {0})
    membership.connected(1, 2)
    together.ask("1", asker(1, 2), NEWCOMER)
    answers = together.ended()
    assert isinstance(answers["dead"], PeerLost)
    assert answers["0"]["members"].keys() == {"0", "1"}


def test_a_group_is_not_waited_for_whose_member_was_lost_when_all_had_met() -> None:
    retired = list[int]()
    _, regrouping = of(2, retire=retired.append)
    together = Together(partial(regroup, regrouping))
    for worker in range(2):
        together.ask(str(worker), asker(worker), told(7))
    together.ended()
    assert (regrouping.members(), retired) == ({0, 1}, [0])
    regrouping.lose(1)
    assert retired == [0, 1]


def a_meeting(workers: int, patience: float = 20.0) -> tuple[StartBarrier, Together]:
    meeting = StartBarrier(Membership(workers, patience, in_ring=True), patience)
    return meeting, Together(lambda requester, _: meeting.meet(requester))


def test_before_all_begin_they_wait_for_each_other() -> None:
    meeting, together = a_meeting(2)
    together.ask("0", asker(0), {})
    eventually(lambda: 0 in meeting._arrived)
    assert not meeting._membership.started
    together.ask("1", asker(1), {})
    assert together.ended() == {"0": None, "1": None}
    assert meeting._membership.started == {0, 1}


def test_one_that_was_lost_meanwhile_is_waited_for_again() -> None:
    meeting, together = a_meeting(2)
    leaves = Peer()
    together.ask("leaves", asker(1, 0, leaves), {})
    eventually(lambda: 1 in meeting._arrived)
    leaves.broken = True
    together.ask("0", asker(0), {})  # before anybody has noticed
    eventually(lambda: "leaves" in together.answers)
    assert "0" not in together.answers
    together.ask("another", asker(1, 1), {})
    assert together.ended()["another"] is None


def test_whoever_does_not_come_is_named() -> None:
    _, together = a_meeting(3, patience=0.2)
    together.ask("0", asker(0), {})
    together.ask("1", asker(1), {})
    for error in together.ended().values():
        assert "for worker-2 to join" in str(error)


@pytest.mark.parametrize("first", [True, False])
def test_one_whose_connection_broke_and_that_asks_once_more_is_there(first: bool) -> None:
    meeting, of_first = a_meeting(2)
    _, regrouping = of(2)
    together = of_first if first else Together(partial(regroup, regrouping))

    def is_known(who: Requester) -> bool:
        return (
            meeting._arrived.get(1) if first else regrouping._meeting.arrivals.get(1, Arrival(0, 0)).requester
        ) is who

    breaks = Peer()
    before, once_more = asker(1, 0, breaks), asker(1)
    together.ask("before", before, told(3))
    eventually(lambda: is_known(before))
    together.ask("once more", once_more, told(3))
    eventually(lambda: is_known(once_more))
    breaks.broken = True
    eventually(lambda: isinstance(together.answers.get("before"), PeerLost))
    together.ask("0", asker(0), told(3))
    assert not isinstance(together.ended()["once more"], PeerLost)


def test_who_is_gone_while_all_gather_is_waited_for_again() -> None:
    membership, regrouping = of(2)
    together, leaves = Together(partial(regroup, regrouping)), Peer()
    together.ask("leaves", asker(1, 0, leaves), told(3))
    eventually(lambda: 1 in regrouping._meeting.arrivals)
    leaves.broken = True
    eventually(lambda: "leaves" in together.answers)
    assert isinstance(together.answers["leaves"], PeerLost)
    together.ask("0", asker(0), told(3))
    eventually(lambda: 0 in regrouping._meeting.arrivals)
    assert not regrouping._meeting.is_complete, "it would be made without a worker that is gone"
    membership.connected(1, 1)
    together.ask("another", asker(1, 1), NEWCOMER)
    answers = together.ended()
    assert answers["0"]["members"] == answers["another"]["members"] == {"0": {"updates": [3]}, "1": None}


def test_a_process_in_whose_place_another_is_takes_no_part() -> None:
    membership, regrouping = of(2)
    membership.connected(1, 1)
    with pytest.raises(PeerLost, match="this process of worker-1 has been replaced by a newer one"):
        regroup(regrouping, asker(1, 0), told(3))
    assert not regrouping._meeting.arrivals


def test_who_was_lost_with_another_coordinator_is_not_let_in_again() -> None:
    """Which process it was is not known here."""
    membership = Membership(2, 20.0, replaced=True, in_ring=True)
    membership.connected(0, 7)
    membership.mark_overdue(1)
    assert membership.overdue() == [1]
    assert membership.drop_lost(1, 0.0) == [(1, 0)]
    membership.connected(1, 5)
    with pytest.raises(PeerLost, match="this process of worker-1 has been replaced by a newer one"):
        regroup(Regrouping(membership, 20.0), asker(1, 5), told(3))


def test_a_ring_that_is_being_made_is_given_up_when_another_is_needed() -> None:
    membership = Membership(2, 20.0, replaced=True)
    keys, ends = Keys(membership), list[BaseException]()

    def waits() -> None:
        try:
            keys.wait(["generation-1/a"], 20.0, cast(Channel, Peer()))
        except PeerLost as error:
            ends.append(error)

    keys.set("generation-1/b", b"x")
    keys.set("generation-10/b", b"x")
    thread = threading.Thread(target=waits)
    thread.start()
    keys.retire("generation-1/")
    thread.join(20)
    assert isinstance(ends[0], RingMadeAnew)
    assert list(keys.all()) == ["generation-10/b"]
    with pytest.raises(RingMadeAnew):
        keys.set("generation-1/c", b"x")


def test_the_others_go_on_without_lost_workers_until_another_comes() -> None:
    membership, regrouping = of(4)
    divides = {"before": 0, "told": {"updates": [7], "shares": {"divides": True}}}
    together = Together(partial(regroup, regrouping))
    together.ask("1", asker(1), divides)
    together.ask("3", asker(3), divides)
    eventually(lambda: regrouping.waits_for() == {0, 2})
    membership.disconnected(0)
    membership.disconnected(2)
    eventually(lambda: (membership.overdue(soon={0, 2}), membership.lost == {0, 2})[1])
    assert sorted(membership.drop_lost(2, 0.0)) == [(0, 0), (2, 0)]
    regrouping.poll()
    assert together.ended()["1"]["members"].keys() == {"1", "3"}
    assert (membership.dropped, regrouping.has_replacement()) == ({0, 2}, False)
    membership.connected(2, 1)
    together = Together(partial(regroup, regrouping))
    together.ask("2", asker(2, 1), NEWCOMER)
    eventually(regrouping.has_replacement)
    for name, worker in (("1", 1), ("3", 3)):
        together.ask(name, asker(worker), divides | {"before": 1})
    assert together.ended()["2"]["members"].keys() == {"1", "2", "3"}
    assert (membership.dropped, regrouping.has_replacement()) == ({0}, False)
    assert [regrouping.snapshot_source(worker) for worker in (1, 2, 3)] == [1, 3, 3], (
        "who comes goes on from another's place, and not the first's, whose script may do more than the others'"
    )


def test_nobody_is_gone_without_before_all_others_have_come() -> None:
    membership, regrouping = of(3)
    divides = {"before": 0, "told": {"updates": [7], "shares": {"divides": True}}}
    together = Together(partial(regroup, regrouping))
    together.ask("1", asker(1), divides)
    eventually(lambda: regrouping.waits_for() == {0, 2})
    membership.disconnected(0)
    eventually(lambda: membership.overdue(soon={0}) == [0])
    assert not regrouping.lacks_only_lost(), "worker-2 may come with data that cannot be divided"
    together.ask("2", asker(2), divides)
    eventually(regrouping.lacks_only_lost)
    assert membership.drop_lost(2, 0.0) == [(0, 0)]
    regrouping.poll()
    assert together.ended()["1"]["members"].keys() == {"1", "2"}


def test_where_data_cannot_be_divided_all_wait_for_another_that_takes_the_lost_one_s_place() -> None:
    membership, regrouping = of(2)
    together = Together(partial(regroup, regrouping))
    together.ask("0", asker(0), told(7))
    eventually(lambda: 0 in regrouping._meeting.arrivals)
    assert regrouping.waits_for() == set()
    membership.connected(1, 1)
    together.ask("1", asker(1, 1), NEWCOMER)
    assert together.ended()["1"]["generation"] == 1
    assert regrouping.snapshot_source(1) == 1
