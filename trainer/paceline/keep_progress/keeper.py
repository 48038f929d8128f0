"""Keep the progress of one rank: find out how its script can save, and have it save at the agreed step."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.utils.data import get_worker_info

from paceline.base._torch import device as devices
from paceline.base._torch.optimizer_hooks import on_any_step
from paceline.base.parameters import trained_parameters
from paceline.base.terminal import script_warnings
from paceline.keep_progress._torch import process_group
from paceline.keep_progress.agreement import RankGroup, StopAgreement
from paceline.keep_progress.checked_steps import CheckedSteps
from paceline.keep_progress.stop_folder import VARIABLE, StopFolder, StopSettings, StopStage
from paceline_core.diagnosis.script_progress import WARNING_LENGTH, Keeping
from paceline_core.errors import UsageError

RELEASE_SECONDS = 10.0  # After its save, a rank waits this long for the signal that its pod has held back.
CANNOT_KEEP = "runPolicy.keepProgress cannot keep this script's progress, because {}"
NO_WAY = (
    "it uses neither Trainer nor Lightning, and has no SIGTERM handler at its first step; install one that sets a "
    "flag, and save at the end of the step in which the flag is set"
)
DISTRIBUTES = "it calls paceline.distribute(); set spec.checkpoint instead, which also saves before a stop"
LACKS = "{library} {version} has no {name}, which Paceline needs; install an earlier release, or upgrade Paceline"
SAVED = "paceline: saved step %d in %.1f s before the stop, to %s"
log = logging.getLogger("paceline")


class MeasuredRank(Protocol):
    """The part of Paceline that reports on this rank."""

    def report_keeping(self, keeping: Keeping) -> None:
        """Pass the state of the keeping to the coordinator."""

    def flush_reports(self) -> None:
        """Report the remaining steps, because this process is about to be terminated."""


class Keeper:
    """The keeping of progress in one process that has imported torch. It does nothing until the process trains.

    A framework's adapter calls `framework_call` around its loop. Outside such a call, a step is any optimizer's, and
    the script's own SIGTERM handler is what saves. `measured` returns None while this process is not a measured rank,
    and `distributes` returns True if the script uses Paceline's own training.
    """

    def __init__(self, measured: Callable[[], MeasuredRank | None], distributes: Callable[[], bool]) -> None:
        self.settings = StopSettings.from_environment(os.environ)
        self.calls = 0  # Of frameworks' training loops.
        self.has_begun = False  # A call has restored a save.
        self.is_signaled = False  # The script's own handler has got the signal.
        self._has_handler = False  # Of its own, when the framework's call began.
        self._folder = StopFolder(self.settings.folder)
        self._measured = measured
        self._distributes = distributes
        self._is_in_framework = False
        self._has_stepped = False
        self._agreement: StopAgreement | None = None
        self._group: RankGroup | None = None  # That of the agreement.
        self._state = Keeping()
        if (checked := CheckedSteps.from_environment(os.environ)) is not None:
            on_any_step(lambda *_: None, partial(self._record_for_check, checked))
        on_any_step(lambda *_: None, self._optimizer_stepped)
        atexit.register(self._end_agreement)
        os.register_at_fork(after_in_child=self._forked)

    @contextmanager
    def framework_call(self) -> Iterator[None]:
        """Leave the steps to a framework's adapter, whether or not that can keep them."""
        self._end_agreement()
        self.calls += 1
        self._has_handler = callable(signal.getsignal(signal.SIGTERM))
        self._has_stepped = False  # A loop of the script's own may follow.
        was_in_framework = self._is_in_framework
        self._is_in_framework = True
        try:
            yield
        finally:
            self._is_in_framework = was_in_framework
            self._end_agreement()

    def why_not(self) -> str:
        """Return why no adapter may act in this process, or "" if one may."""
        return DISTRIBUTES if self._distributes() else ""

    def begin_agreement(self, group: RankGroup, device: torch.device, saves: Path | None = None) -> None:
        """Start holding stops back until the ranks have agreed on a step. `saves` is the training's folder."""
        if saves is not None:
            self._folder.set_saves(saves)
        if group.size > 1:
            os.environ.pop(VARIABLE, None)  # Its children are not ranks.
        check = partial(process_group.check_collectives, device)
        self._group = group
        self._agreement = StopAgreement(group, self._folder, self.settings.agreement_seconds, check, self._stop_changed)
        self._report(is_stopping=False)

    def step_ended(self) -> bool:
        """Count a step, and return True if all ranks stop after it."""
        return self._agreement is not None and self._agreement.step_ended()

    def save_and_stop(self, save: Callable[[], Path | None], step: int) -> None:
        """Call `save`, which returns the path of a complete save, and then do what SIGTERM would have done.

        This returns only if the script has a handler of its own, and that returns. Otherwise the process ends, because
        the script would export an unfinished model if its loop did.
        """
        assert self._group is not None, "the ranks have agreed"
        self._folder.set_stage(StopStage.SAVING)
        began = time.monotonic()
        path = save()
        if self._group.rank == 0 and path is not None:
            log.warning(SAVED, step, time.monotonic() - began, path)
        with suppress(Exception):  # The pod with the store may have stopped already.
            self._group.meet("saved", 2 * self.settings.agreement_seconds)
        if self._has_handler and threading.current_thread() is threading.main_thread():
            self._signal_handler()
            return
        if (measured := self._measured()) is not None:
            measured.flush_reports()
        with suppress(ValueError):  # Only the main thread can do this.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The framework's handler would save again.
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        self._folder.set_stage(StopStage.SAVED)
        time.sleep(RELEASE_SECONDS)
        os._exit(128 + signal.SIGTERM)

    def cannot_keep(self, reason: str) -> None:
        """Warn that a stop will lose this script's steps. Raises UsageError if it should branch, and has not begun."""
        self.refuse_branch(reason)
        self.warn(CANNOT_KEEP.format(reason))

    def refuse_branch(self, reason: str) -> None:
        """Raise UsageError if the training would otherwise begin at step 0 instead of an earlier run's checkpoint."""
        if self.settings.branch and not self.has_begun:
            raise UsageError(f"the training cannot branch from {self.settings.branch['name']}: {reason}")

    def warn(self, message: str) -> None:
        """Warn in rank 0's log and in the status."""
        if message[:WARNING_LENGTH] != self._state.warning and process_group.current().rank == 0:
            script_warnings.warn("%s", message)
        self._report(is_stopping=False, warning=message[:WARNING_LENGTH])

    def extra_save_made(self, path: str, seconds: float) -> None:
        """Report that the training has just paused for an extra save, which does not count yet."""
        self._report(copied=path, copy_seconds=seconds)

    def extra_save_stored(self, name: str) -> None:
        """Report that the extra save with this name now counts. Any thread may call this."""
        self._report(extra_save=name)

    def _stop_changed(self, problem: str | None) -> None:
        warning = self._state.warning if problem is None else f"nothing was saved before the stop, because {problem}"
        self._report(is_stopping=problem is None, warning=warning[:WARNING_LENGTH])

    def _report(self, **changes: Any) -> None:
        self._state = replace(self._state, **changes)
        if (measured := self._measured()) is not None:
            measured.report_keeping(self._state)

    def _record_for_check(self, checked: CheckedSteps, optimizer: Optimizer, *_: Any) -> None:
        if checked.record(optimizer, process_group.current().rank) and self._agreement is not None:
            self._agreement.await_offer(RELEASE_SECONDS)  # Short steps would otherwise end before the stop arrives.

    def _optimizer_stepped(self, optimizer: Optimizer, *_: Any) -> None:
        if self._is_in_framework or threading.current_thread() is not threading.main_thread():
            return
        if self._agreement is None:
            self._look_for_handler(optimizer)
        if self.step_ended():
            self._signal_handler()

    def _signal_handler(self) -> None:
        self.is_signaled = True
        self._folder.set_stage(StopStage.SIGNALED)
        signal.raise_signal(signal.SIGTERM)

    def _look_for_handler(self, optimizer: Optimizer) -> None:
        """Begin an agreement at the first step, if the script handles SIGTERM."""
        if self._has_stepped or get_worker_info() is not None:
            return
        has_handler = callable(signal.getsignal(signal.SIGTERM))
        device = next((each.device for each in trained_parameters(optimizer)), torch.device("cpu"))
        if devices.is_capturing(device) or all(group.get("lr") == 0 for group in optimizer.param_groups):
            return  # torch makes a step with a learning rate of 0 to create the optimizer's state.
        self._has_stepped = True
        if reason := self.why_not() or ("" if has_handler else NO_WAY):
            self.cannot_keep(reason)
        else:
            self.refuse_branch("the script uses neither Trainer nor Lightning; have it load the checkpoint itself")
            self.begin_agreement(process_group.current(), device)

    def _end_agreement(self) -> None:
        if self._agreement is not None:
            self._agreement.close()
        self._agreement = None
        self._group = None

    def _forked(self) -> None:
        self._agreement = None  # Its thread does not exist here.
