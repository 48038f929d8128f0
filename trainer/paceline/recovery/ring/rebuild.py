"""A ring that is made anew when a worker is lost: the others' processes go on, and another takes the lost one's place.

Whoever sees that the group is broken ends its own connections of it, so that all see it within milliseconds, also when
the lost worker is only stopped. All meet at the coordinator with how far they are, and make another process group. What
was on its way is reduced again there. The newcomer is given the model and the optimizer's state, and goes on from the
place that was kept of the worker before it (paceline/recovery/resume.py): it makes the steps since then again without
their updates, and takes what it was given after the last of them.

It cannot be done where more was under way than gradients and small buffers: `obstacle` says so.
"""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from paceline._torch import process_groups
from paceline.backends.all_reduce.member import RingMember
from paceline.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.checkpoint import state_values
from paceline.control.collectives.rendezvous_store import RendezvousStore
from paceline.recovery.resume import Resume
from paceline.recovery.ring.agreement import Agreement, Position, Shares, What
from paceline.recovery.ring.data_shares import DataShares
from paceline.recovery.ring.group_recovery import PairRecovery
from paceline.recovery.ring.process_group import GLOO, GroupMaker, RingGroup
from paceline.recovery.ring.registered_modules import RegisteredModules
from paceline.telemetry import failure
from paceline_core.errors import PeerLost, RingMadeAnew
from paceline_core.launch import Launch

ALONE = -1  # the group of a process that was in none
KEPT_OUT = 100  # steps after which it is said that another worker waits to be let in
MOST_MEETINGS = 20  # in a row, of which none led to a ring
log = logging.getLogger("paceline")


class RingRecovery:
    """One worker's. `pairs` grows with each call of paceline.distribute(); a process that `joins` takes a place."""

    def __init__(
        self,
        launch: Launch,
        store: RendezvousStore,
        backend: str,
        member: RingMember,
        resume: Resume,
        modules: RegisteredModules,
        shares: DataShares,
        next_save_check: Callable[[], int],
    ) -> None:
        self._launch = launch
        self._store = store
        self._backend = backend
        self._limit = timedelta(seconds=launch.step_limit)
        self._reporter = member.reporter
        self.socket_queues = member.socket_queues
        self._resume = resume
        self._next_save_check = next_save_check
        self._has_waiting_worker = False
        self._maker = GroupMaker(launch, store, backend, self._limit)
        self._groups: list[RingGroup] = []
        self._pairs: list[PairRecovery] = []
        self._modules, self._shares = modules, shares
        self._goes_on_without = launch.spec.knobs.minimum is not None
        self._asks = 0  # for a batch, since the last step
        self._kept_out = 0  # steps since another has come
        self._has_divided_anew = False
        self._able = launch.replaced and backend == GLOO and process_groups.can_rebuild()
        self.joins = launch.replaced and store.takes_place()
        self._agreement: Agreement | None = None
        self.connections = self._begin()

    def _begin(self) -> set[int]:
        """Make the first group that this process is in; gives its connections."""
        if not self.joins:
            return self._maker.make_default()
        for _ in range(MOST_MEETINGS):
            self._meet_as_newcomer()
            try:
                return self._maker.make_default()
            except (RuntimeError, RingMadeAnew) as error:
                if not _breaks(error):
                    raise
                last = error
        raise last

    def new_group(self) -> RingGroup:
        """A process group for another pair: what the script itself sends does not come between."""
        has_ended = self.socket_queues.has_ended if self._backend == GLOO else None
        number = len(self._groups)
        group = RingGroup(
            None,
            self.recover,
            self._limit,
            has_ended,
            settings_checksum=lambda: self._pairs[number].settings_checksum(),
            verify_rejoin=lambda: self._pairs[number].verify_rejoin(),
        )
        self._groups.append(group)
        with self._joining_again(number):
            self._make_another(number)
        return group

    def joined(self, pair: RingOptimizer, shared: Sequence[tuple[int, int]]) -> int:
        """A pair is there. Of a newcomer, take what the others have; gives the steps that it makes again.

        `shared`: the reductions and exchanges of each pair that were made at its place. Raises PeerLost.
        """
        number = len(self._pairs)
        self._pairs.append(PairRecovery(pair, self._groups[number]))
        if self._able:
            pair.reducers[0].keep()
        self._share()
        if self._agreement is None or not self.takes_over(number):
            return 0
        passes, exchanges = shared[number] if number < len(shared) else (0, 0)
        pair.reducers[0].go_on(passes, passes, None)
        pair.buffers.go_on(exchanges, exchanges, None)
        pair.look()
        with self._joining_again(number):
            self._give(number, self._agreement)
        return pair.reached - pair.number

    @contextmanager
    def _joining_again(self, pair: int) -> Iterator[None]:
        """Where the ring breaks while a newcomer is given this pair: come back when it has that of another ring."""
        try:
            yield
        except (RuntimeError, RingMadeAnew) as error:
            if not self.takes_over(pair) or not _breaks(error):
                raise
            log.warning("the ring broke before this worker had joined: %s", _first_line(error))
            if not self._make_anew(between_steps=False, joins=True):
                raise

    def generation(self) -> int:
        """Of the ring that there is, or is being made."""
        return self._maker.generation

    @property
    def is_first(self) -> bool:
        """Whether this worker is the lowest of those that are here."""
        return self._maker.members[0] == self._launch.ordinal

    def takes_over(self, pair: int) -> bool:
        """Whether this pair is given to this process by others; one that is distributed later, all make alike."""
        return self._agreement is not None and pair < self._agreement.pairs

    def next_question(self, own: int) -> int:
        """The step after which to ask for a checkpoint: the others' of who has just joined them, else its own."""
        if self._agreement is None or not self.takes_over(len(self._pairs) - 1):
            return own
        return self._agreement.ask_after()

    def asked(self) -> None:
        """The script asks for a batch with which it makes steps, and is where others could begin."""
        if not self._able:
            return
        self._asks += 1
        comes = [it.asks(self._asks) for it in self._pairs]
        if any(comes):
            self._modules.take()
            self._shares.take()
        self._modules.asks()
        if self._goes_on_without and self._pairs:
            reducer = self._pairs[0].pair.reducers[0]
            if self._shares.asks(reducer.passes, reducer.has_gradients):
                self._divided_anew()

    def stepped(self, pair: RingOptimizer) -> None:
        """A step has ended, one of a newcomer perhaps that the others made before."""
        self._asks = 0
        if self._able:
            next(it for it in self._pairs if it.pair is pair).stepped()

    def recover(self, error: RuntimeError) -> None:
        """The group of a pair is broken: come back when there is another. Raises the error where that cannot be."""
        if not self._able or not failure.broken_ring(error) or failure.too_late(error):
            raise error
        log.warning("the ring broke: %s; the workers that are left wait for another one", _first_line(error))
        if not self._make_anew(between_steps=False):
            raise error

    def another_has_come(self) -> None:
        """Every worker is told so after this step: where the script asks for the next batch, all make another ring.

        Who has come goes on from the place that is told there.
        """
        self._has_waiting_worker = True
        self._resume.request_snapshot()

    def admit_waiting_worker(self) -> None:
        """Rebuild the ring with a worker that waits to join, if there is one and the data can be resharded."""
        if not self._has_waiting_worker:
            return
        self._has_waiting_worker = False
        shares = self._shares_told()
        why: str | None = "the data cannot be divided anew, as where a script fetches batches ahead"
        if shares is not None and shares.divides:
            why = self.obstacle()
        if why is not None:
            self._kept_out += 1
            if self._kept_out == KEPT_OUT:
                log.warning("another worker has come, and is not let in: %s", why)
            return
        self._kept_out = 0
        self._reporter.tell_place()  # who has come goes on from it
        self._make_anew(between_steps=True)
        if self._shares.take_effect(self._pairs[0].pair.reducers[0].passes):
            self._divided_anew()

    def _divided_anew(self) -> None:
        self._share()
        self._has_divided_anew = True
        self._resume.request_snapshot()

    def has_divided_anew(self) -> bool:
        """Whether the data was divided anew since this was asked last."""
        found, self._has_divided_anew = self._has_divided_anew, False
        return found

    def _make_anew(self, between_steps: bool, joins: bool = False) -> bool:
        """Come back when there is another ring; False where that cannot be. Who `joins` has nothing of its own yet."""
        position: Position | None = None
        spent = 0.0
        for _ in range(MOST_MEETINGS):
            began = time.perf_counter()
            self._drain()
            if position is None and not joins:
                if obstacle := self.obstacle():
                    log.warning("another worker cannot take the lost one's place alone: %s", obstacle)
                    return False
                position = self._position(between_steps)
            self._end_groups()
            spent += time.perf_counter() - began
            agreement = self._meet_as_newcomer() if joins else self._agree(position)
            began = time.perf_counter()
            broken = self._go_on(agreement)
            spent += time.perf_counter() - began
            if broken is None:
                log.warning(
                    "the ring goes on, as generation %d: it took %.3f s beside the wait for all to be here",
                    self._maker.generation, spent,
                )  # fmt: skip
                return True
            log.warning("the ring broke again while it was made: %s", _first_line(broken))
            if position is not None and position.shares is not None and (found := agreement.redivision()):
                position = replace(position, shares=self._shares.perhaps(position.shares, found))
        return False

    def obstacle(self) -> str | None:
        """Why what this worker does could not be repeated, if so."""
        if not self._able:
            return f"backend {self._backend}"
        if process_groups.default_group_was_used():
            return "the script, or SyncBatchNorm, has used torch.distributed itself"
        if process_groups.group_count() > 1 + len(self._groups):
            return "the script has process groups of its own"
        return next((why for it in self._pairs if (why := it.obstacle())), None)

    def _position(self, between_steps: bool) -> Position:
        """How far this worker is."""
        pairs = [it.pair for it in self._pairs]
        return Position(
            [pair.number for pair in pairs],
            [pair.reducers[0].passes for pair in pairs],
            [pair.reducers[0].means() is not None for pair in pairs],
            [pair.buffers.held for pair in pairs],
            self._next_save_check(),
            self._modules.digests(),
            self._obstacle_with_newcomer(),
            self._shares_told(),
            between_steps and not any(pair.buffers.noted_others() for pair in pairs),
        )

    def _shares_told(self) -> Shares | None:
        """Of several pairs each may be in another step, and data that is divided stays so."""
        if not self._goes_on_without:
            return None
        shares = self._shares.told(self._pairs[0].pair.reducers[0].passes)
        return shares if len(self._pairs) == 1 else replace(shares, divides=False)

    def _share(self) -> None:
        """Only the gradients of workers with batches of their own make the mean."""
        for it in self._pairs:
            it.pair.reducers[0].mean_of(self._shares.contributors, self._launch.ordinal)

    def _obstacle_with_newcomer(self) -> str | None:
        """Why another could not begin where this worker's script asked for its batch, if so."""
        if self._modules.changed():
            return "a module given to paceline.state() was changed after the batch was asked for"
        return next((why for it in self._pairs if (why := it.obstacle_with_newcomer())), None)

    def _end_connections(self) -> None:
        self.socket_queues.shut_down()

    def _drain(self) -> None:
        self._end_connections()
        for it in self._pairs:
            it.pair.reducers[0].drain()
            it.pair.buffers.drain()

    def _end_groups(self) -> None:
        for group in self._groups:
            group.end()
        if dist.is_initialized():
            dist.destroy_process_group()

    def _meet_as_newcomer(self) -> Agreement:
        """Meet those that have the weights: once more, where the ring broke before this worker had them."""
        self._agreement = self._agree(None)
        if redivision := self._agreement.redivision():
            self._shares.joins(redivision)
        return self._agreement

    def _agree(self, position: Position | None) -> Agreement:
        """Meet the others. Raises PeerLost where they cannot go on together."""
        before = ALONE if self.joins and self._agreement is None else self._maker.generation
        told = None if position is None else position.to_json()
        self._maker.generation, members = self._store.regroup(before, told)
        agreement = Agreement({w: None if it is None else Position.from_json(it) for w, it in members.items()})
        if obstacle := agreement.obstacle():
            raise PeerLost(f"a worker was lost, and another cannot take its place alone: {obstacle}")
        self._maker.members = sorted(members)
        return agreement

    def _go_on(self, agreement: Agreement) -> Exception | None:
        """Over another group, in which all are given what they lack; gives an error of one that broke again."""
        try:
            self.socket_queues.replace(self._maker.make_default())
            for number in range(len(self._groups)):
                self._make_another(number)
                if number < len(self._pairs):
                    self._give(number, agreement)
        except (RuntimeError, RingMadeAnew) as error:
            if not _breaks(error):
                raise
            return error
        if self._shares.catch_up(agreement.divided_between()):
            self._divided_anew()
        if redivision := agreement.redivision():
            self._shares.agreed(redivision)
            self._share()
        for it in self._pairs:
            it.pair.reducers[0].send_again()
            it.pair.buffers.send_again()
        return None

    def _make_another(self, number: int) -> None:
        group = self._groups[number]
        group.made, group.star, connections = self._maker.make(number)
        self.socket_queues.add(connections)

    def _give(self, number: int, agreement: Agreement) -> None:
        """Send and receive what this pair's workers lack.

        Raises PeerLost when what comes is not of this pair, or this worker is ahead of those that it joins.
        """
        it, own = self._pairs[number], self._launch.ordinal
        passes, exchanges = it.pair.shared
        it.compare_settings(agreement.updates(number))
        if agreement.has_come(own):
            it.pair.reached = agreement.updates(number)
            if it.pair.number > it.pair.reached or passes > agreement.passes(number):
                raise PeerLost(
                    f"the place that is kept of worker-{own}, after step {it.pair.number}, is ahead of the others, "
                    f"which are at step {it.pair.reached}"
                )
        sent, found = dict[What, bytes](), dict[What, Any]()
        for gift in agreement.gifts(number):
            if gift.source == own:
                data = sent[gift.what] = sent.get(gift.what) or state_values.encode(
                    self._content(it, gift.what, agreement)
                )
                it.group.send(data, self._maker.members.index(gift.receiver))
            elif gift.receiver == own:
                found[gift.what] = state_values.decode(it.group.receive(self._maker.members.index(gift.source)))
        it.pair.reducers[0].go_on(passes, agreement.passes(number), found.get(What.MEANS))
        it.pair.buffers.go_on(exchanges, agreement.exchanges(number), found.get(What.BUFFERS))
        if What.MODEL in found:
            it.give(found[What.MODEL])
            self._modules.give(found[What.MODEL]["modules"])
            self._shares.give(found[What.MODEL]["data"])

    def _content(self, it: PairRecovery, what: What, agreement: Agreement) -> Any:
        if what is What.MEANS:
            return it.pair.reducers[0].means()
        if what is What.BUFFERS:
            return it.pair.buffers.packed()
        others = {"modules": self._modules.content(agreement.common()), "data": self._shares.at_ask()}
        return it.content(self._asks) | others


def _breaks(error: RuntimeError | RingMadeAnew) -> bool:
    """Whether a group broke while it was made, so that another is to be made."""
    return isinstance(error, RingMadeAnew) or failure.broken_ring(error)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
