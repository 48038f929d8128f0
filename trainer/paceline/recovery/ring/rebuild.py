"""Rebuild a ring after a worker is lost, without restarting the other workers.

A worker that sees the group break shuts down its own connections, so all notice within milliseconds, even if the lost
worker is only stopped. They report their progress to the coordinator, create a new process group, and repeat the
interrupted reduction. A replacement receives the model and the optimizer state. It resumes from the lost worker's
snapshot, replays the steps since then without their updates, and installs what it received after the last one.

This works only if nothing but gradients and small buffers was in flight; `obstacle` says why not.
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

ALONE = -1  # The generation of a process that has not been in a ring.
KEPT_OUT = 100  # Steps after which a warning says that a worker is still waiting to join.
MOST_MEETINGS = 20  # Consecutive rendezvous that may fail to form a ring.
log = logging.getLogger("paceline")


class RingRecovery:
    """One worker's part in rebuilding its ring. `joins` is True in a replacement."""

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
        self._modules = modules
        self._shares = shares
        self._goes_on_without = launch.spec.knobs.minimum is not None
        self._asks = 0  # Batch requests since the last step.
        self._kept_out = 0  # Steps since a worker started waiting to join.
        self._has_divided_anew = False
        self._able = launch.replaced and backend == GLOO and process_groups.can_rebuild()
        self.joins = launch.replaced and store.takes_place()
        self._agreement: Agreement | None = None
        self.connections = self._begin()

    def _begin(self) -> set[int]:
        """Create this process's first process group, and return its connections."""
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
        """Create the process group for another optimizer, so that the script's own collectives do not interleave."""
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
        """Add an optimizer group. In a replacement, receive its state and return the number of steps to replay.

        `shared` are each group's reduction and broadcast counts in the snapshot. Raises PeerLost.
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
        """Join again if the ring breaks while a replacement receives this optimizer group."""
        try:
            yield
        except (RuntimeError, RingMadeAnew) as error:
            if not self.takes_over(pair) or not _breaks(error):
                raise
            log.warning("the ring broke before this worker had joined: %s", _first_line(error))
            if not self._make_anew(between_steps=False, joins=True):
                raise

    def generation(self) -> int:
        """Return the generation of the ring that exists or is being built."""
        return self._maker.generation

    @property
    def is_first(self) -> bool:
        """Return True on the lowest rank in the ring."""
        return self._maker.members[0] == self._launch.ordinal

    def takes_over(self, pair: int) -> bool:
        """Return True if this process receives the group from others, and False if all workers create it together."""
        return self._agreement is not None and pair < self._agreement.pairs

    def next_question(self, own: int) -> int:
        """Return the step after which to ask whether to save: the other workers' in a replacement, or else `own`."""
        if self._agreement is None or not self.takes_over(len(self._pairs) - 1):
            return own
        return self._agreement.ask_after()

    def asked(self) -> None:
        """Handle a request for a training batch, which is the point at which a replacement joins."""
        if not self._able:
            return
        self._asks += 1
        comes = [recovery.asks(self._asks) for recovery in self._pairs]
        if any(comes):
            self._modules.take()
            self._shares.take()
        self._modules.asks()
        if self._goes_on_without and self._pairs:
            reducer = self._pairs[0].pair.reducers[0]
            if self._shares.asks(reducer.passes, reducer.has_gradients):
                self._divided_anew()

    def stepped(self, pair: RingOptimizer) -> None:
        """Handle the end of a step, which may have been replayed."""
        self._asks = 0
        if self._able:
            next(recovery for recovery in self._pairs if recovery.pair is pair).stepped()

    def recover(self, error: RuntimeError) -> None:
        """Return once the broken ring is rebuilt, or raise the error if it cannot be."""
        if not self._able or not failure.broken_ring(error) or failure.too_late(error):
            raise error
        log.warning("the ring broke: %s; the remaining workers will rebuild it", _first_line(error))
        if not self._make_anew(between_steps=False):
            raise error

    def another_has_come(self) -> None:
        """Admit a waiting worker at the next batch request, from the snapshot that is published there.

        The coordinator announces it to all workers after the same step.
        """
        self._has_waiting_worker = True
        self._resume.request_snapshot()

    def admit_waiting_worker(self) -> None:
        """Rebuild the ring with a worker that waits to join, if there is one and the data can be resharded."""
        if not self._has_waiting_worker:
            return
        self._has_waiting_worker = False
        shares = self._shares_told()
        why: str | None = "the data cannot be resharded, for example because the script prefetches batches"
        if shares is not None and shares.divides:
            why = self.obstacle()
        if why is not None:
            self._kept_out += 1
            if self._kept_out == KEPT_OUT:
                log.warning("a worker is waiting to join, but cannot be admitted: %s", why)
            return
        self._kept_out = 0
        self._reporter.tell_place()  # The new worker starts from it.
        self._make_anew(between_steps=True)
        if self._shares.take_effect(self._pairs[0].pair.reducers[0].passes):
            self._divided_anew()

    def _divided_anew(self) -> None:
        self._share()
        self._has_divided_anew = True
        self._resume.request_snapshot()

    def has_divided_anew(self) -> bool:
        """Return True if the data was resharded since the last call."""
        found = self._has_divided_anew
        self._has_divided_anew = False
        return found

    def _make_anew(self, between_steps: bool, joins: bool = False) -> bool:
        """Form a new ring, and return False if that is impossible. A worker that `joins` has no state yet."""
        position: Position | None = None
        spent = 0.0
        for _ in range(MOST_MEETINGS):
            began = time.perf_counter()
            self._drain()
            if position is None and not joins:
                if obstacle := self.obstacle():
                    log.warning("the lost worker cannot be replaced alone: %s", obstacle)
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
                    "the ring was rebuilt as generation %d in %.3f s, not counting the wait for all workers",
                    self._maker.generation,
                    spent,
                )
                return True
            log.warning("the ring broke again during the rebuild: %s", _first_line(broken))
            if position is not None and position.shares is not None and (found := agreement.redivision()):
                position = replace(position, shares=self._shares.perhaps(position.shares, found))
        return False

    def obstacle(self) -> str | None:
        """Return the reason why this worker's work could not be repeated in a new ring, or None."""
        if not self._able:
            return f"backend {self._backend}"
        if process_groups.default_group_was_used():
            return "the script, or SyncBatchNorm, has used torch.distributed itself"
        if process_groups.group_count() > 1 + len(self._groups):
            return "the script has process groups of its own"
        return next((why for recovery in self._pairs if (why := recovery.obstacle())), None)

    def _position(self, between_steps: bool) -> Position:
        """Return this worker's progress."""
        pairs = [recovery.pair for recovery in self._pairs]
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
        """Return this worker's progress in the data. Several optimizers may be at different steps, and prevent
        resharding.
        """
        if not self._goes_on_without:
            return None
        shares = self._shares.told(self._pairs[0].pair.reducers[0].passes)
        return shares if len(self._pairs) == 1 else replace(shares, divides=False)

    def _share(self) -> None:
        """Average only over the workers that have batches of their own."""
        for recovery in self._pairs:
            recovery.pair.reducers[0].mean_of(self._shares.contributors, self._launch.ordinal)

    def _obstacle_with_newcomer(self) -> str | None:
        """Return the reason why a replacement could not start at this worker's last batch request, or None."""
        if self._modules.changed():
            return "a module given to paceline.state() was changed after the batch was requested"
        return next((why for recovery in self._pairs if (why := recovery.obstacle_with_newcomer())), None)

    def _end_connections(self) -> None:
        self.socket_queues.shut_down()

    def _drain(self) -> None:
        self._end_connections()
        for recovery in self._pairs:
            recovery.pair.reducers[0].drain()
            recovery.pair.buffers.drain()

    def _end_groups(self) -> None:
        for group in self._groups:
            group.end()
        if dist.is_initialized():
            dist.destroy_process_group()

    def _meet_as_newcomer(self) -> Agreement:
        """Meet the workers that have the weights."""
        self._agreement = self._agree(None)
        if redivision := self._agreement.redivision():
            self._shares.joins(redivision)
        return self._agreement

    def _agree(self, position: Position | None) -> Agreement:
        """Meet the other workers at the coordinator. Raises PeerLost if they cannot continue together."""
        before = ALONE if self.joins and self._agreement is None else self._maker.generation
        own = None if position is None else position.to_json()
        self._maker.generation, members = self._store.regroup(before, own)
        agreement = Agreement(
            {w: None if member is None else Position.from_json(member) for w, member in members.items()}
        )
        if obstacle := agreement.obstacle():
            raise PeerLost(f"a worker was lost and cannot be replaced alone: {obstacle}")
        self._maker.members = sorted(members)
        return agreement

    def _go_on(self, agreement: Agreement) -> Exception | None:
        """Create the new groups and exchange what each worker lacks. Return the error if the ring breaks again."""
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
        for recovery in self._pairs:
            recovery.pair.reducers[0].send_again()
            recovery.pair.buffers.send_again()
        return None

    def _make_another(self, number: int) -> None:
        group = self._groups[number]
        group.made, group.star, connections = self._maker.make(number)
        self.socket_queues.add(connections)

    def _give(self, number: int, agreement: Agreement) -> None:
        """Send and receive what the workers lack of one optimizer group.

        Raises PeerLost if the data does not fit the group, or if this worker is ahead of those that it joins.
        """
        recovery = self._pairs[number]
        own = self._launch.ordinal
        passes, exchanges = recovery.pair.shared
        recovery.compare_settings(agreement.updates(number))
        if agreement.has_come(own):
            recovery.pair.reached = agreement.updates(number)
            if recovery.pair.number > recovery.pair.reached or passes > agreement.passes(number):
                raise PeerLost(
                    f"cannot rejoin: worker-{own}'s snapshot (step {recovery.pair.number}) is ahead of the ring (step "
                    f"{recovery.pair.reached})"
                )
        sent = dict[What, bytes]()
        found = dict[What, Any]()
        for gift in agreement.gifts(number):
            if gift.source == own:
                data = sent[gift.what] = sent.get(gift.what) or state_values.encode(
                    self._content(recovery, gift.what, agreement)
                )
                recovery.group.send(data, self._maker.members.index(gift.receiver))
            elif gift.receiver == own:
                found[gift.what] = state_values.decode(recovery.group.receive(self._maker.members.index(gift.source)))
        recovery.pair.reducers[0].go_on(passes, agreement.passes(number), found.get(What.MEANS))
        recovery.pair.buffers.go_on(exchanges, agreement.exchanges(number), found.get(What.BUFFERS))
        if What.MODEL in found:
            recovery.give(found[What.MODEL])
            self._modules.give(found[What.MODEL]["modules"])
            self._shares.give(found[What.MODEL]["data"])

    def _content(self, recovery: PairRecovery, what: What, agreement: Agreement) -> Any:
        if what is What.MEANS:
            return recovery.pair.reducers[0].means()
        if what is What.BUFFERS:
            return recovery.pair.buffers.packed()
        others = {"modules": self._modules.content(agreement.common()), "data": self._shares.at_ask()}
        return recovery.content(self._asks) | others


def _breaks(error: RuntimeError | RingMadeAnew) -> bool:
    """Return True if the error means that a group broke while it was being created."""
    return isinstance(error, RingMadeAnew) or failure.broken_ring(error)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
