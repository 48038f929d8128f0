"""The training that this process takes part in: what stands behind the public functions."""

import atexit
import logging
import multiprocessing.util
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from multiprocessing import parent_process
from types import TracebackType
from typing import Any

import torch

from paceline.backends.all_reduce.backend import Ring
from paceline.backends.native.backend import DdpScript
from paceline.backends.parameter_server.client.backend import Session
from paceline.control.collectives.store_client import ScriptPlace, StoreClient
from paceline.data.datasets import DataSet, DataSets
from paceline.data.epochs import Pass
from paceline.data.legacy_shard import legacy_batch_source
from paceline.data.loader_kinds import batch_source
from paceline.data.sharded_loader import ShardedLoader
from paceline.model.description import warn_of_modules_outside
from paceline.recovery.legacy_replay import is_legacy_replay
from paceline.recovery.resume import OwnState
from paceline.telemetry import failure, metrics
from paceline.telemetry.http_pages import serve
from paceline.telemetry.worker.step_metrics import LastStep
from paceline.telemetry.worker.telemetry import Measuring
from paceline.worker import script_end
from paceline.worker.exit_code import Exits
from paceline.worker.own_process import OwnProcess, metrics_address
from paceline.worker.preemption import Preemption
from paceline_core.errors import BatchNeeded, PacelineError, UsageError
from paceline_core.launch import Launch, Slowed

ENDED_EARLY = (
    "the script ended before it came to the place in its data at which the checkpoint was made: it has trained "
    "nothing. What counts epochs, as early stopping, counts those that pass too: let the loop begin where the training "
    "goes on, with `for epoch in paceline.epochs(batches, n)`"
)
COUNTS_BATCHES = (
    "the script asked for more batches than are left of an epoch, because the training went on from a checkpoint: loop "
    "over the batches, `for x, y in batches`, and not over `range(len(batches))`, within "
    "`for epoch in paceline.epochs(batches, n)`"
)
log = logging.getLogger("paceline")


class Training:
    """One worker's training, from the first call of the API to the end of the script."""

    def __init__(self, launch: Launch) -> None:
        self.launch, self._measuring = launch, Measuring.of(launch)
        self.clock, self.injected_delay = self._measuring.clock, self._measuring.injected_delay
        self._side: Session | Ring | DdpScript | None = None
        self.store_client = StoreClient(launch)
        self._data_sets = DataSets(self.store_client)
        self.own_state = OwnState(self._data_sets)
        self.store_client.place = self._exchanges
        self._failed = self._ended = self._warned = False
        self.rehearses, self._rehearsal = launch.rehearses, ExitStack()
        self._has_passed = False  # whether the script has begun to read its data
        self._samples = 0  # in the batch that this worker was given last
        self._own = OwnProcess()
        self._preemption: Preemption | None = None
        self.recomputes = launch.spec.knobs.repeats
        self._web = serve(
            metrics_address(launch.metrics), self._measuring.metrics, {"/trace": self._measuring.trace.to_json}
        )
        self._excepthook, sys.excepthook = sys.excepthook, self._crashed
        self._exits = Exits()
        script_end.watch(launch.name)
        atexit.register(self._end)
        if parent_process() is not None:  # a forked process of multiprocessing ends without what atexit knows
            multiprocessing.util.Finalize(None, self._end, exitpriority=0)

    @torch.inference_mode(mode=False)  # tensors that are made within it could not be written to later
    def begin(
        self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None
    ) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        """Join the training with this model and optimizer. Raises UsageError when called twice."""
        self._own.demand("paceline.distribute()")
        if not any(group["params"] for group in optimizer.param_groups):
            raise UsageError("the optimizer has no parameters to train")
        if isinstance(self._side, DdpScript):
            raise UsageError("the script has initialized torch.distributed itself: call paceline.distribute() instead")
        warn_of_modules_outside(model, optimizer)
        self.own_state.loaded.watch(optimizer)
        if isinstance(self._side, Ring):
            self._side.add(model, optimizer)
        elif isinstance(self._side, Session):
            self._side.add(model, optimizer, total_steps)
        elif self.launch.spec.ring:
            self._side = Ring(self.launch, model, optimizer, self._measuring, total_steps, self.own_state)
        else:
            session = Session(self.launch, self._measuring, self.own_state, lambda: self._samples)
            session.add(model, optimizer, total_steps)
            self._side = session
        if self._preemption is None and self.launch.spec.checkpoint is not None:
            self._preemption = Preemption(self.launch, self._side.tell_rest)
            self.own_state.hold = self._preemption.hold
        return model, optimizer

    def store(self) -> Any:
        """The store for a script that initializes torch.distributed itself, in which this worker takes part by it."""
        if self._side is None:
            self._side = DdpScript(self.launch, self._measuring)
        if not isinstance(self._side, DdpScript):
            raise UsageError("paceline.distribute() has initialized torch.distributed: use it as it is")
        return self._side.store

    def measure(self, wrapper: torch.nn.parallel.DistributedDataParallel) -> None:
        """Measure a script's own DistributedDataParallel."""
        if isinstance(self._side, DdpScript):
            self._side.measure(wrapper)

    def shard(self, loader: Any) -> ShardedLoader:
        """This worker's part of a loader's batches; what is such a part already stays as it is."""
        if isinstance(loader, ShardedLoader):
            return loader
        source = legacy_batch_source if is_legacy_replay(self.launch) else batch_source
        held = source(loader, self._data_sets, self.launch.ordinal, self.launch.world_size)
        return ShardedLoader(loader, held, self)

    def completed_steps(self) -> int:
        """How many steps the script had made where the training goes on. Raises UsageError before distribute()."""
        if self._side is None:
            raise UsageError("call paceline.distribute() before paceline.completed_steps()")
        return self.own_state.completed_steps()

    def count_samples(self, count: int) -> None:
        """So many samples were handed out."""
        self._samples = count
        self._measuring.metrics.add(metrics.SAMPLES, count)

    def report(self, values: dict[str, Any]) -> None:
        """Pass values on to the live table and the run's log."""
        if self._side is None:
            raise UsageError("call paceline.distribute() before paceline.report()")
        if self.store_client.is_alone:
            return
        if self._own:
            self._side.reporter.report(values)
        elif not self._warned:
            self._warned = True
            log.warning("paceline.report() is left out in a process that the script's own has forked")

    def is_over(self) -> bool:
        """Whether the training has made all the updates that it was to."""
        return isinstance(self._side, Session) and self._side.is_over

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        """Where a loop of so many epochs over a data set begins."""
        first = self._data_sets.first_epoch(data_set, count)
        if first:
            self.own_state.passes_epochs()
        return first

    @contextmanager
    def rehearsal(self) -> Iterator[None]:
        """Within it nothing that the script does with a batch counts: no step, no report, no value for others.

        Of a script that fetches ahead the step comes later, but before it begins to read once more.
        """
        if not isinstance(self._side, Session | Ring):
            yield
            return
        done = self._rehearsal.enter_context(self._side.rehearsal())
        self.store_client.is_alone = True
        try:
            yield
        finally:
            self.store_client.is_alone = False
            if done.has_stepped:
                self._rehearsal.close()

    def last_step(self) -> LastStep | None:
        """What came of the last step."""
        return self._side.last if self._side else None

    def accepted_steps(self) -> int:
        """How many steps of this process have counted, where servers may reject some."""
        return self._side.accepted if isinstance(self._side, Session) else 0

    def asks(self, data_set: DataSet, it: Pass | None) -> None:
        """The script asks an iteration for another batch, or begins one (None)."""
        if it is None:
            self._has_passed = True
            self._rehearsal.close()
        self._data_sets.asked(data_set.number)
        self.own_state.asks(data_set.number, it)

    def leaves(self, it: Pass) -> None:
        """An iteration has ended."""
        self.own_state.leaves(it)

    def _exchanges(self) -> ScriptPlace:
        """The script gives a value to all others: note it, and tell where the script is."""
        data, in_steps = self._data_sets.place()
        if in_steps:
            self.own_state.exchanges()
        return ScriptPlace(data, in_steps, self.own_state.waits_for_data, self._data_sets.has_clear_place())

    def no_sync(self) -> AbstractContextManager[None]:
        """Accumulate gradients without sending them."""
        if self._side is None or isinstance(self._side, DdpScript):
            raise UsageError("call paceline.distribute() before paceline.no_sync()")
        return self._side.no_sync()

    def _crashed(self, _: type[BaseException], error: BaseException, __: TracebackType | None) -> None:
        told = error
        if self._own:
            self._fail()
            told = self._explain(error)
            failure.write(told, self.launch.termination_log)
        self._excepthook(type(told), told, told.__traceback__)

    def _end(self) -> None:
        """The script has ended. Only when it ended well does this worker tell that it is done."""
        if self._ended or not self._own:
            return
        self._ended = True
        self._rehearsal.close()
        if self._preemption is not None:
            self._preemption.leave()
        asked = self._exits.failed() or sys.exception()  # the latter ends a process of multiprocessing
        if asked is not None:
            self._give_up(asked)
        elif self._has_ended_early():
            self._give_up(UsageError(ENDED_EARLY))
            log.error(ENDED_EARLY)
            sys.stdout.flush()
            os._exit(1)  # Python would tell that all is well
        if self._side is not None and not self._failed:
            self._write_trace()
            try:
                self._side.leave()
            except OSError as error:
                self._give_up(error)
                log.error("the weights could not be written: %s", error)
                sys.stdout.flush()
                os._exit(1)  # Python would tell that all is well
        self.store_client.close(leave=self._side is None and not self._failed)
        if self.injected_delay.part is Slowed.DATA and not self.injected_delay.used:
            log.warning("--slow data: had no effect, because the data did not come through paceline.shard()")

    def _has_ended_early(self) -> bool:
        """Whether the script has trained nothing, as it did not come to where it was to go on.

        One that takes a lost worker's place where others do not wait for it is none of their concern.
        """
        alone = self.launch.incarnation > 0 and not self.launch.spec.knobs.waits_for_all
        return self.own_state.is_short_of_its_place and not (alone or self._failed or self.is_over())

    def _give_up(self, asked: BaseException) -> None:
        """The script ended itself as failed: tell the text that it gave, or else the error that it caught."""
        self._fail()
        told = asked.__context__ if isinstance(asked, SystemExit) and not isinstance(asked.code, str) else asked
        if told is not None:  # the exit code alone is told by the parent
            failure.write(self._explain(told), self.launch.termination_log)

    def _fail(self) -> None:
        """The script has failed: leave what is known of it, before anything that may take long."""
        self._failed = True
        if self._preemption is not None:
            self._preemption.leave()
        if self._side is None:
            return
        self._side.tell_rest()
        self._write_trace()

    def _write_trace(self) -> None:
        """It only shows how the time went: a full disk does not make the training a failed one."""
        try:
            self._measuring.trace.write(self.launch.output)
        except OSError as problem:
            log.warning("the trace could not be written: %s", problem)

    def _explain(self, error: BaseException) -> BaseException:
        """What to tell of an error that ended the script."""
        found = self._side.explain(error) if isinstance(self._side, Ring | DdpScript) else error
        passes = self.own_state.waits_for_data and self._has_passed and not self.rehearses
        if isinstance(found, StopIteration) and self.own_state.goes_on and not passes:
            counts = UsageError(COUNTS_BATCHES)
            counts.__cause__ = found
            return counts
        if not passes or isinstance(found, PacelineError):
            return found
        needs = BatchNeeded(
            f"{type(found).__name__}: {found}: the script went through epochs that were made before the checkpoint, of "
            "which it had no batch; it is started once more, and is given one of each, which counts nowhere"
        )
        needs.__cause__ = found
        return needs
