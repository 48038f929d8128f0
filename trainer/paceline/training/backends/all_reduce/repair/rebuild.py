"""Rebuild a ring after a worker is lost, without restarting the other workers.

A worker that sees the group break shuts down its own connections, so all notice within milliseconds, even if the lost
worker is only stopped. They report their progress to the coordinator, create a new process group, and repeat the
interrupted reduction. A replacement receives the model and the optimizer state. It resumes from the lost worker's
snapshot, replays the steps since then without their updates, and installs what it received after the last one.

This works only if nothing but gradients and small buffers was in flight; `obstacle` says why not.

A rebuild has three stages. The workers meet at the coordinator (`regrouping.py`). Each then draws the same conclusions
from everyone's progress (`agreement.py`), so no leader is needed. Finally they form the new process groups, and send
each other what they lack (`group_recovery.py`). If the ring breaks again on the way, they start over with the next
generation.
"""

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import torch.distributed as dist

from paceline.base._torch import process_groups, recorded_groups
from paceline.base._torch.device import GLOO
from paceline.base.transport.messages import parse, plain
from paceline.diagnosis.probe import failure
from paceline.training.backends.all_reduce.member import RingMember
from paceline.training.backends.all_reduce.process_group import GroupMaker, RingGroup
from paceline.training.backends.all_reduce.repair.agreement import HandoverKind, Position, RepairPlan, Shares
from paceline.training.backends.all_reduce.repair.data_shares import DataShares
from paceline.training.backends.all_reduce.repair.group_recovery import GroupRecovery
from paceline.training.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.training.backends.all_reduce.save_checks import SaveChecks
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.model import state_values
from paceline.training.recovery.resume import ResumeState
from paceline_core.errors import PeerLost, RingMadeAnew
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.lifecycle.limits import ABORT_DELAY_SECONDS

ALONE = -1  # The generation of a process that has not been in a ring.
KEPT_OUT = 100  # Steps after which a warning says that a worker is still waiting to join.
MAX_ATTEMPTS = 20  # Consecutive rendezvous that may fail to form a ring.
CONNECTED = ("gloo", "nccl", "xccl", "mpi", "ucc")  # torch's backends, which connect the workers to each other.
log = logging.getLogger("paceline")


class RingRecovery:
    """One worker's logic for rebuilding its ring after a worker is lost. `joins` is True in a replacement."""

    def __init__(
        self,
        launch: ProcessSettings,
        store: RendezvousStore,
        backend: str,
        member: RingMember,
        resume: ResumeState,
        shares: DataShares,
        save_checks: SaveChecks,
    ) -> None:
        self._launch = launch
        self._store = store
        self._backend = backend
        self._limit = timedelta(seconds=launch.step_limit + (0 if backend == GLOO else ABORT_DELAY_SECONDS))
        self._control = member.control
        self.socket_queues = member.socket_queues
        self._resume = resume
        self._save_checks = save_checks
        self._has_waiting_worker = False
        store.extend_waits(self._limit)  # A wait for a key ends by itself when the ring must be rebuilt.
        self._maker = GroupMaker(launch, store, backend, member.phase_hooks.device, self._limit)
        self._process_groups: list[RingGroup] = []
        self._groups: list[GroupRecovery] = []
        self._shares = shares
        self._continues_without_worker = launch.spec.knobs.minimum is not None
        self._requests = 0  # Batch requests since the last step.
        self._kept_out = 0  # Steps since a worker started waiting to join.
        self._was_resharded = False
        self._able = launch.replaced and backend == GLOO and process_groups.can_rebuild()
        self.joins = launch.replaced and store.is_replacement()
        self._agreement: RepairPlan | None = None
        self.connections = self._begin()

    def _begin(self) -> set[int]:
        """Create this process's first process group, and return its connections."""
        if not self.joins:
            return self._maker.make_default()
        for _ in range(MAX_ATTEMPTS):
            self._meet_as_replacement()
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
        number = len(self._process_groups)
        process_group = RingGroup(
            None,
            self.recover,
            self._limit,
            has_ended,
            settings_checksum=partial(self._settings_checksum, number),
            verify_rejoin=partial(self._verify_rejoin, number),
        )
        self._process_groups.append(process_group)
        with self._joining_again(number):
            self._make_another(number)
        return process_group

    def _settings_checksum(self, number: int) -> int | None:
        return self._groups[number].settings_checksum()

    def _verify_rejoin(self, number: int) -> None:
        self._groups[number].verify_rejoin()

    def joined(self, group: RingOptimizer, shared: Sequence[tuple[int, int]]) -> int:
        """Add an optimizer group. In a replacement, receive its state and return the number of steps to replay.

        `shared` are each group's reduction and broadcast counts in the snapshot. Raises PeerLost.
        """
        number = len(self._groups)
        self._groups.append(GroupRecovery(group, self._process_groups[number]))
        if self._able:
            group.reducers[0].keep()
        self._share()
        if self._agreement is None or not self.takes_over(number):
            return 0
        passes, exchanges = shared[number] if number < len(shared) else (0, 0)
        group.reducers[0].continue_from(passes, passes, None)
        group.buffers.continue_from(exchanges, exchanges, None)
        group.start_counting()
        with self._joining_again(number):
            self._hand_over(number, self._agreement)
        self._save_checks.skip_to(self._agreement.ask_after())
        return group.reached - group.number

    @contextmanager
    def _joining_again(self, group: int) -> Iterator[None]:
        """Return a context that rejoins the ring if it breaks while this replacement receives an optimizer group."""
        try:
            yield
        except (RuntimeError, RingMadeAnew) as error:
            if not self.takes_over(group) or not _breaks(error):
                raise
            log.warning("the ring broke before this worker had joined: %s", _first_line(error))
            if not self._rebuild(between_steps=False, joins=True):
                raise

    def close(self) -> None:
        """End the ring's threads, when the training is over."""
        for process_group in self._process_groups:
            process_group.end_stream()
        self._maker.close()

    @property
    def is_first(self) -> bool:
        """Return True on the lowest rank in the ring."""
        return self._maker.members[0] == self._launch.ordinal

    def takes_over(self, group: int) -> bool:
        """Return True if this process receives the optimizer group's state from other workers, as a replacement does.

        Return False if all workers create the group together.
        """
        return self._agreement is not None and group < self._agreement.groups

    def batch_requested(self) -> None:
        """Handle a request for a training batch, which is the point at which a replacement joins."""
        if not self._able:
            return
        self._requests += 1
        comes = [recovery.batch_requested(self._requests) for recovery in self._groups]
        if any(comes):
            self._shares.take()
        if self._continues_without_worker and self._groups:
            reducer = self._groups[0].group.reducers[0]
            if self._shares.batch_requested(reducer.passes, reducer.has_gradients):
                self._resharded()

    def stepped(self, group: RingOptimizer) -> None:
        """Handle the end of a step, which may have been replayed."""
        self._requests = 0
        if self._able:
            next(recovery for recovery in self._groups if recovery.group is group).stepped()
            if self._is_beyond_repair():
                group.reducers[0].release()
                self._resume.stop_timed_snapshots()

    def _is_beyond_repair(self) -> bool:
        """Return True if the ring cannot be rebuilt for the rest of the training."""
        has_own_collectives = (
            self._maker.owns_default and dist.is_initialized() and process_groups.default_group_was_used()
        )
        return has_own_collectives or any(recovery.lasting_obstacle() for recovery in self._groups)

    def recover(self, error: RuntimeError) -> None:
        """Return once the broken ring is rebuilt, or raise the error if it cannot be."""
        if not self._able or not failure.broken_ring(error) or failure.too_late(error):
            raise error
        log.warning("the ring broke: %s; the remaining workers will rebuild it", _first_line(error))
        if not self._rebuild(between_steps=False):
            raise error

    def worker_is_waiting(self) -> None:
        """Note that a worker is waiting to join, and request the snapshot from which it will start.

        The worker is admitted at the next batch request. The coordinator announces it to all workers after the same
        step.
        """
        self._has_waiting_worker = True
        self._resume.request_snapshot()

    def admit_waiting_worker(self) -> None:
        """Rebuild the ring with a worker that waits to join, if there is one and the data can be resharded."""
        if not self._has_waiting_worker:
            return
        self._has_waiting_worker = False
        shares = self._own_shares()
        why: str | None = "the data cannot be resharded, for example because the script prefetches batches"
        if shares is not None and shares.divides:
            why = self.obstacle()
        if why is not None:
            self._kept_out += 1
            if self._kept_out == KEPT_OUT:
                log.warning("a worker is waiting to join, but cannot be admitted: %s", why)
            return
        self._kept_out = 0
        self._control.flush_snapshot()  # The new worker starts from it.
        self._rebuild(between_steps=True)
        if self._shares.take_effect(self._groups[0].group.reducers[0].passes):
            self._resharded()

    def _resharded(self) -> None:
        self._share()
        self._was_resharded = True
        self._resume.request_snapshot()

    def was_resharded(self) -> bool:
        """Return True if the data was resharded since the last call."""
        found = self._was_resharded
        self._was_resharded = False
        return found

    def _rebuild(self, between_steps: bool, joins: bool = False) -> bool:
        """Form a new ring, and return False if that is impossible. A worker that `joins` has no state yet."""
        position: Position | None = None
        spent = 0.0
        for _ in range(MAX_ATTEMPTS):
            began = time.perf_counter()
            self._drain()
            if position is None and not joins:
                if obstacle := self.obstacle():
                    log.warning("the lost worker cannot be replaced alone: %s", obstacle)
                    return False
                position = self._position(between_steps)
            self._end_groups()
            spent += time.perf_counter() - began
            agreement = self._meet_as_replacement() if joins else self._agree(position)
            began = time.perf_counter()
            broken = self._form_ring(agreement)
            spent += time.perf_counter() - began
            if broken is None:
                log.warning(
                    "the ring was rebuilt as generation %d in %.3f s, not counting the wait for all workers",
                    self._maker.generation,
                    spent,
                )
                return True
            log.warning("the ring broke again during the rebuild: %s", _first_line(broken))
            if position is not None and position.shares is not None and (found := agreement.resharding()):
                position = replace(position, shares=self._shares.perhaps(position.shares, found))
        return False

    def obstacle(self) -> str | None:
        """Return the reason why this worker's work could not be repeated in a new ring, or None."""
        if not self._able:
            return f"backend {self._backend}"
        if not self._maker.owns_default:
            # A replacement cannot join the script's connections. An integration's group has none.
            if dist.is_initialized() and any(name in dist.get_backend_config() for name in CONNECTED):
                return "the script has called init_process_group itself"
        elif process_groups.default_group_was_used():
            return "the script, or SyncBatchNorm, has used torch.distributed itself"
        elif process_groups.group_count() > 1 + len(self._process_groups):
            return "the script has process groups of its own"
        return next((why for recovery in self._groups if (why := recovery.obstacle())), None)

    def _position(self, between_steps: bool) -> Position:
        """Return this worker's progress."""
        groups = [recovery.group for recovery in self._groups]
        return Position(
            [group.number for group in groups],
            [group.reducers[0].passes for group in groups],
            [group.reducers[0].means() is not None for group in groups],
            [group.buffers.completed for group in groups],
            self._save_checks.next_step,
            self._obstacle_to_replacement(),
            self._own_shares(),
            between_steps and not any(group.buffers.copy_differs() for group in groups),
        )

    def _own_shares(self) -> Shares | None:
        """Return this worker's progress in the data, or None if the ring never continues without a worker.

        With several optimizers the data cannot be resharded, because they may be at different steps.
        """
        if not self._continues_without_worker:
            return None
        shares = self._shares.own_shares(self._groups[0].group.reducers[0].passes)
        return shares if len(self._groups) == 1 else replace(shares, divides=False)

    def _share(self) -> None:
        """Tell the reducers which workers have batches to train on, so that gradients are averaged over only those."""
        for recovery in self._groups:
            recovery.group.reducers[0].mean_of(self._shares.contributors, self._launch.ordinal)

    def _obstacle_to_replacement(self) -> str | None:
        """Return the reason why a replacement could not start at this worker's last batch request, or None."""
        return next((why for recovery in self._groups if (why := recovery.obstacle_to_replacement())), None)

    def _drain(self) -> None:
        self.socket_queues.shut_down()
        for recovery in self._groups:
            recovery.group.reducers[0].drain()
            recovery.group.buffers.drain()

    def _end_groups(self) -> None:
        recorded_groups.stop()
        for process_group in self._process_groups:
            process_group.end()
        if self._maker.owns_default and dist.is_initialized():
            dist.destroy_process_group()

    def _meet_as_replacement(self) -> RepairPlan:
        """Join the rendezvous as a replacement, and return the `RepairPlan` with the workers that have the weights."""
        self._agreement = self._agree(None)
        if resharding := self._agreement.resharding():
            self._shares.joins(resharding)
        return self._agreement

    def _agree(self, position: Position | None) -> RepairPlan:
        """Meet the other workers at the coordinator. Raises PeerLost if they cannot continue together."""
        before = ALONE if self.joins and self._agreement is None else self._maker.generation
        ring = self._store.regroup(before, None if position is None else plain(position))
        self._maker.start_generation(ring.generation, list(ring.members))
        agreement = RepairPlan({w: None if each is None else parse(each, Position) for w, each in ring.members.items()})
        if obstacle := agreement.obstacle():
            raise PeerLost(f"a worker was lost and cannot be replaced alone: {obstacle}")
        return agreement

    def _form_ring(self, agreement: RepairPlan) -> Exception | None:
        """Create the new groups and exchange what each worker lacks. Return the error if the ring breaks again."""
        try:
            self.socket_queues.replace(self._maker.make_default())
            for number in range(len(self._process_groups)):
                self._make_another(number)
                if number < len(self._groups):
                    self._hand_over(number, agreement)
        except (RuntimeError, RingMadeAnew) as error:
            if not _breaks(error):
                raise
            return error
        if self._shares.catch_up(agreement.divided_between()):
            self._resharded()
        if resharding := agreement.resharding():
            self._shares.agreed(resharding)
            self._share()
        for recovery in self._groups:
            recovery.group.reducers[0].send_again()
            recovery.group.buffers.send_again()
        return None

    def _make_another(self, number: int) -> None:
        process_group = self._process_groups[number]
        made, star, connections = self._maker.make(number)
        process_group.use(made, star)
        self.socket_queues.add(connections)
        if (stream := self._maker.make_stream(number)) is not None:
            process_group.use_stream(stream)
            self.socket_queues.add(stream.descriptors())

    def _hand_over(self, number: int, agreement: RepairPlan) -> None:
        """Exchange the state that workers are missing for one optimizer group.

        Raises PeerLost if the data does not fit the group, or if this worker is ahead of those that it joins.
        """
        recovery = self._groups[number]
        own = self._launch.ordinal
        passes, exchanges = recovery.group.shared
        recovery.compare_settings(agreement.updates(number))
        if agreement.is_replacement(own):
            recovery.group.replay_until(agreement.updates(number))
            if recovery.group.number > recovery.group.reached or passes > agreement.passes(number):
                raise PeerLost(
                    f"cannot rejoin: worker-{own}'s snapshot (step {recovery.group.number}) is ahead of the ring (step "
                    f"{recovery.group.reached})"
                )
        sent = dict[HandoverKind, bytes]()
        found = dict[HandoverKind, Any]()
        for handover in agreement.handovers(number):
            if handover.source == own:
                data = sent[handover.what] = sent.get(handover.what) or state_values.encode(
                    self._content(recovery, handover.what)
                )
                recovery.process_group.send(data, self._maker.members.index(handover.receiver))
            elif handover.receiver == own:
                found[handover.what] = state_values.decode(
                    recovery.process_group.receive(self._maker.members.index(handover.source))
                )
        recovery.group.reducers[0].continue_from(passes, agreement.passes(number), found.get(HandoverKind.MEANS))
        recovery.group.buffers.continue_from(exchanges, agreement.exchanges(number), found.get(HandoverKind.BUFFERS))
        if HandoverKind.MODEL in found:
            recovery.receive_state(found[HandoverKind.MODEL])
            self._shares.receive_state(found[HandoverKind.MODEL]["data"])

    def _content(self, recovery: GroupRecovery, what: HandoverKind) -> Any:
        if what is HandoverKind.MEANS:
            return recovery.group.reducers[0].means()
        if what is HandoverKind.BUFFERS:
            return recovery.group.buffers.packed()
        return recovery.content(self._requests) | {"data": self._shares.position_at_request}


def _breaks(error: RuntimeError | RingMadeAnew) -> bool:
    """Return True if the error means that a group broke while it was being created."""
    return isinstance(error, RingMadeAnew) or failure.broken_ring(error)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
