"""Agree on the next step that no rank has passed, through the key-value store of the script's process group.

A step costs no collective and no wait, because a thread in each rank does the talking:

1. The thread polls for a request, from its own pod or in the store. It then *offers* the rank's next step.
2. No rank passes its own offer before it knows the *target*, which is the highest offer. The last rank to offer
   publishes it. So no rank can have passed the target.
3. At the target, each rank waits for its device, checks that no collective has failed, and *arrives*.
4. One key holds the *verdict*, and only its first write counts. The last rank to arrive writes GO, and any rank that
   runs out of time or meets an error writes its reason. So either all ranks save, or none does.

A rank that has died never arrives, and so nothing is saved after a death.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from paceline.keep_progress.stop_folder import PEER_FAILED, StopFolder, StopStage

IDLE_SECONDS = 0.5  # Between polls for a request.
RETRY_SECONDS = 30.0  # After the store has failed, because torch logs each failure at length.
POLL_SECONDS = 0.02
SECONDS_A_RANK = 0.0005  # Added to each period, so that the store gets at most a few thousand requests a second.
JOIN_SECONDS = 2.0
PREFIX = "paceline/keep-progress/"
REQUESTED, OFFERS, TARGET, ARRIVED, VERDICT = (
    PREFIX + name for name in ("requested", "offers", "target", "arrived", "verdict")
)
GO = "go"
STORE_FAILED = "the ranks cannot reach each other, so one of them may have died"
LEFT = "the training loop of rank {rank} ended before the agreed step"
NO_OFFER = "not all ranks have answered within {seconds:g} s"
TOO_LATE = (
    "not all ranks have finished their step within {seconds:g} s, which is half of the grace period, as in a long "
    "evaluation or a hang; raise terminationGracePeriodSeconds"
)


class RankGroup(NamedTuple):
    """The ranks that train together, and their torch.distributed store."""

    store: Any
    rank: int
    size: int

    @property
    def poll_seconds(self) -> float:
        """Return the pause between two polls of the store while ranks are waiting."""
        return POLL_SECONDS + self.size * SECONDS_A_RANK

    def meet(self, name: str, seconds: float, canceled: threading.Event | None = None) -> bool:
        """Count this rank under a name, and wait for at most `seconds`. Return True once all ranks are counted."""
        deadline = time.monotonic() + seconds
        count = self.store.add(PREFIX + name, 1)
        while count < self.size and time.monotonic() < deadline and not (canceled and canceled.is_set()):
            time.sleep(self.poll_seconds)
            count = self.store.add(PREFIX + name, 0)
        return bool(count >= self.size)


class StopAgreement:
    """One rank's part in the agreement, during one training loop. Only its thread uses the store.

    The training thread calls `step_ended` and `close`. `check` runs in that thread at the target, and returns why the
    state must not be saved, or "". `on_change` is called with None when a stop begins, and with the reason if it fails.
    """

    def __init__(
        self,
        group: RankGroup,
        folder: StopFolder,
        seconds: float,
        check: Callable[[], str],
        on_change: Callable[[str | None], None],
    ) -> None:
        self._group = group
        self._folder = folder
        self._seconds = seconds
        self._check = check
        self._on_change = on_change
        self._changed = threading.Condition()  # It guards the next five fields.
        self._steps = 0
        self._offer: int | None = None
        self._target: int | None = None
        self._checked: str | None = None  # The result of `check`.
        self._verdict: str | None = None
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="keep-progress", daemon=True)
        folder.set_stage(StopStage.TRAINING)
        self._thread.start()

    def step_ended(self) -> bool:
        """Count a step, and return True if all ranks stop after it. This waits only once a stop has been requested."""
        with self._changed:
            self._steps += 1
            if self._offer is None or self._steps < self._offer:
                return False
            self._changed.wait_for(lambda: self._target is not None or self._verdict is not None)
            if self._verdict is not None or self._steps != self._target:
                return False
        problem = self._check()
        with self._changed:
            self._checked = problem
            self._changed.wait_for(lambda: self._verdict is not None)
            return self._verdict == GO

    def await_offer(self, seconds: float) -> None:
        """Wait until a stop has been requested and this rank has offered its next step."""
        with self._changed:
            self._changed.wait_for(lambda: self._offer is not None, seconds)

    def close(self) -> None:
        """End the thread, because the training loop has ended."""
        self._is_closed.set()
        self._thread.join(JOIN_SECONDS)
        if self._offer is None:
            self._folder.withdraw()

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        if not self._await_request():
            return
        self._on_change(None)
        try:
            verdict = self._agree()
        except Exception:  # Each kind of store has errors of its own.
            verdict = STORE_FAILED
        try:
            if verdict != GO:
                self._on_change(verdict)
                self._folder.set_stage(StopStage.GAVE_UP, verdict)
        finally:  # The training loop waits for the verdict.
            with self._changed:
                self._verdict = verdict
                self._changed.notify_all()

    def _await_request(self) -> bool:
        """Return True once any rank's pod is told to stop, or False once the training loop has ended."""
        next_poll = 0.0
        while not self._is_closed.wait(IDLE_SECONDS + self._group.size * SECONDS_A_RANK):
            if self._folder.deadline() is not None:
                return True
            if time.monotonic() < next_poll:
                continue
            with suppress(Exception):
                next_poll = time.monotonic() + RETRY_SECONDS
                if self._group.store.check([REQUESTED]):
                    return True
                next_poll = 0.0
        return False

    def _agree(self) -> str:
        """Take part in the agreement, and return its verdict."""
        store = self._group.store
        deadline = self._folder.deadline() or time.monotonic() + self._seconds
        with self._changed:
            self._offer = self._steps + 1
            self._changed.notify_all()
        self._publish_offer(self._offer)
        has_arrived = False
        while not store.check([VERDICT]):
            if self._target is None and store.check([TARGET]):
                target = int(store.get(TARGET))
                with self._changed:
                    self._target = target
                    self._changed.notify_all()
            if problem := self._problem(deadline):
                store.compare_set(VERDICT, "", problem)
            elif self._checked is not None and not has_arrived:
                has_arrived = True
                if store.add(ARRIVED, 1) == self._group.size:
                    store.compare_set(VERDICT, "", GO)
            else:
                time.sleep(self._group.poll_seconds)
        return str(store.get(VERDICT).decode())

    def _publish_offer(self, offer: int) -> None:
        store, rank, size = self._group
        store.set(REQUESTED, "1")
        store.set(f"{OFFERS}/{rank}", str(offer))
        if store.add(OFFERS, 1) == size:
            store.set(TARGET, str(max(int(store.get(f"{OFFERS}/{each}")) for each in range(size))))

    def _problem(self, deadline: float) -> str:
        """Return why this rank gives up, or "" if it does not."""
        if self._checked:
            return self._checked
        if self._folder.is_canceled():
            return PEER_FAILED
        if self._is_closed.is_set():
            return LEFT.format(rank=self._group.rank)
        if time.monotonic() > deadline:
            return (NO_OFFER if self._target is None else TOO_LATE).format(seconds=self._seconds)
        return ""
