"""The lifecycle of a worker process, behind the public API: join, feed data, and leave or fail.

A worker process has one `WorkerTraining`, which the first API call that needs it creates. It has these states:

1. Not joined. `backend` is None. The script can already shard loaders, register objects and call collectives, which use
   the control server's store. If one of several workers makes optimizer steps and never joins, it fails at its exit.
2. Joined as an unmodified script. `init_process_group()` calls `torch_store`, which sets `_unmodified`. The script
   averages its own gradients, and Paceline measures it.
3. Distributed. The first `distribute` sets `trainer`, which takes over from `_unmodified` if there is one. Later calls
   add further optimizers. From now on, the backend's hooks run each step, and `ShardedLoader` reports each request for
   a batch. A resumed worker first catches up with its snapshot; recovery/resume.py has those phases.
4. Failed. An uncaught exception calls `_crashed`, and an exit with an error is noticed in `_end`. Both abort the
   backend, which sends its last reports, and write the cause to the termination log.
5. Ended. `_end` runs once, at exit. Unless the worker has failed, it checks the last steps and calls the backend's
   `leave`, which saves the final state and tells the control server that this worker is done.

A worker that has failed never leaves, so the control server treats it as lost and not as finished. A check that fails
in `_end` exits with code 1, even though the script itself has succeeded. A process that the script forks inherits this
object, but neither leaves nor fails the training.

A broken connection changes none of these states. Reconnecting is up to the backend and the clients, and what they
cannot repair reaches the script as an exception.
"""

import atexit
import logging
import multiprocessing.util
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial
from multiprocessing import parent_process
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.base._torch import process_groups
from paceline.base._torch.exit_code import Exits
from paceline.base.parameters import trained_parameters
from paceline.base.terminal import script_warnings
from paceline.diagnosis.observe.step_profiler import StepProfiler
from paceline.diagnosis.probe import failure
from paceline.diagnosis.probe.phase_hooks import CAPTURED
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.diagnosis.telemetry.http_pages import serve_if_free
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training.backends import factory
from paceline.training.backends.base import Backend, TrainingBackend, WorkerContext
from paceline.training.backends.sharded import setup as sharded_setup
from paceline.training.backends.unmodified import process_counts
from paceline.training.backends.unmodified.backend import REDUCED_TWICE, UnmodifiedBackend
from paceline.training.control.collectives.store_client import CallSite, StoreClient
from paceline.training.control.own_process import OwnProcess, metrics_address
from paceline.training.data.datasets import DataSet, DataSets
from paceline.training.data.legacy_shard import legacy_batch_source
from paceline.training.data.loader_kinds import batch_source
from paceline.training.data.loop_inference import LoopTracker
from paceline.training.data.policy import DataPolicy
from paceline.training.data.position import Iteration
from paceline.training.data.sharded_loader import ShardedLoader
from paceline.training.data.step_loop import StepLoop
from paceline.training.model import embeddings, optimizer_extras, wrapper_checks
from paceline.training.model.description import is_sharded, local_parameters, warn_of_modules_outside
from paceline.training.model.state_entries import EXTRA_STATE, ExtraState
from paceline.training.recovery.check_files import CheckPlan
from paceline.training.recovery.declared_loops import DeclaredLoops
from paceline.training.recovery.host import ResumeHost
from paceline.training.recovery.legacy_replay import is_legacy_replay
from paceline.training.recovery.resume import UNRESTORED, ResumePhase, ResumeState
from paceline.training.recovery.script_state import ScriptState
from paceline.training.worker import final_weights, framework_recipes, script_end
from paceline.training.worker.captured_steps import CapturedSteps
from paceline.training.worker.garbage_collection import ScheduledCollection
from paceline.training.worker.gpu_check import GpuCheck
from paceline.training.worker.gpu_driver import explain_hidden_gpu, explain_symmetric_memory
from paceline.training.worker.preemption import Preemption
from paceline.training.worker.step_recorder import StepRecorder
from paceline.training.worker.undistributed_optimizers import UndistributedOptimizers
from paceline.training.worker.worker_watch import WorkerWatch
from paceline_core.diagnosis.script_progress import Keeping
from paceline_core.errors import BatchNeeded, PacelineError, UsageError, WeightsDiffer
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.lifecycle.signatures import PROFILE_KEY_VARIABLE
from paceline_core.lifecycle.slowdown import Slowed
from paceline_core.manifest import results_policy
from paceline_core.modes import WITHOUT_SERVERS
from paceline_core.reporting import profiling

ENDED_EARLY = (
    "the script ended before it reached the checkpoint's data position, so it trained nothing. Code that counts "
    "epochs, such as early stopping, also counts the skipped ones; loop with `for epoch in paceline.epochs(batches, n)`"
)
COUNTS_BATCHES = (
    "the script requested more batches than remain in the resumed epoch; loop with `for x, y in batches` instead of "
    "`range(len(batches))`, inside `for epoch in paceline.epochs(batches, n)`, or with paceline.steps()"
)
RAN_OUT = (
    "the script counts its steps and requested a batch from an epoch that the resume skips; loop with "
    "`for step, batch in paceline.steps(batches, total)`, which continues at the right step and batch"
)
NOT_SHARDED = (
    "{call} takes the result of paceline.shard(), not a {kind}; put any wrapper, such as tqdm, around {call} instead"
)
ALREADY_SHARDED = (
    "paceline.shard(lengths=...) was given a loader that is already sharded; pass lengths together with the original "
    "DataLoader"
)
NEVER_DISTRIBUTED = (
    "the script made optimizer steps without joining the other workers, so each worker trained a model of its own; "
    "call paceline.distribute(model, optimizer) before the training loop"
)
GROUP_EXISTS = (
    "the default process group cannot be created again after paceline.distribute(); move destroy_process_group() to "
    "the end of the script, and remove this init_process_group()"
)
NEEDS_RING = (
    f"torch.distributed needs topology {WITHOUT_SERVERS}, and so does a sharded model; set spec.topology to that, or "
    "remove init_process_group() from the script and use paceline.mean() and paceline.all_gather() for its collectives"
)
log = logging.getLogger("paceline")


class WorkerTraining:
    """The state of a training in one worker process, from the first API call to the end of the script."""

    def __init__(self, launch: ProcessSettings) -> None:
        self.launch = launch
        self._profiler = StepProfiler(key=os.environ.get(PROFILE_KEY_VARIABLE, ""))
        after_step = [self._profiler.step_ended]
        if every_steps := launch.spec.workers.collect_garbage_every_steps:
            collection = ScheduledCollection(every_steps)
            collection.start()
            after_step.append(collection.step_ended)
        self._telemetry = telemetry = WorkerTelemetry.of(launch, after_step, launch.spec.observability.sample_stacks)
        self.clock = telemetry.clock
        self.injected_delay = telemetry.injected_delay
        self.load = telemetry.load
        self.machine = telemetry.machine
        self.recomputes = launch.spec.knobs.repeats
        self.needs_dry_runs = launch.needs_dry_runs
        self.store_client = StoreClient(launch, call_site=self._collective_called, waited=self.clock.add_wait)
        self._data_sets = DataSets(self.store_client, self._position_reached, DataPolicy.of(launch))
        self.script = ScriptState(
            LoopTracker(self._data_sets, self.clock), launch.spec, self.store_client.declare_irreplaceable
        )
        self.loops = DeclaredLoops(self.script, lambda: self.resume, self.loop_ended)
        self._context = WorkerContext(launch, telemetry, self.script, self._hold)
        # At most one of these two is set, once the worker has joined.
        self.trainer: TrainingBackend | None = None
        self._unmodified: UnmodifiedBackend | None = None
        self._idle_resume = ResumeState(self.script, ResumeHost(), self._hold)
        self._preemption: Preemption | None = None
        self._dry_run = ExitStack()
        self._models: dict[torch.nn.Module, final_weights.ModelOnServers | None] = {}
        self._optimizers: list[torch.optim.Optimizer] = []
        self._has_stepped_alone = False
        self._watch_for_steps = register_optimizer_step_post_hook(self._stepped_alone)  # Until the worker joins.
        self._undistributed = UndistributedOptimizers(self.store_client, self._live_step)
        self._captured_steps = CapturedSteps()
        plan = CheckPlan.from_environment(os.environ)
        self._recorder = StepRecorder(plan, self.store_client, self._live_step) if plan else None
        self._gpu = GpuCheck(launch, self.store_client.report_unused_gpu)
        self._has_read_data = False
        self._last_epoch = 0  # That of the iteration that ended last.
        self._has_failed = False
        self._has_ended = False
        self._warned_of_fork = False
        self._own = OwnProcess()
        self._progress = WorkerWatch(launch, self.clock, telemetry.sampler.loaders)
        pages = {"/trace": telemetry.trace.to_json, "/stacks": self._progress.stacks}
        actions = {f"/{profiling.PAGE}": self._profiler.answer}
        self._web = serve_if_free(metrics_address(launch.metrics), telemetry.metrics, pages, actions)
        self._excepthook = sys.excepthook
        sys.excepthook = self._crashed
        self._exits = Exits()
        script_end.watch(launch, lambda: self._has_failed)
        atexit.register(self._end)
        if parent_process() is not None:  # A process that multiprocessing has forked skips atexit.
            multiprocessing.util.Finalize(None, self._end, exitpriority=0)

    @property
    def backend(self) -> Backend | None:
        """Return the backend with which this worker has joined, or None before it has joined."""
        return self.trainer or self._unmodified

    @property
    def resume(self) -> ResumeState:
        """Return the resume state, which has no snapshot until paceline.distribute() is called."""
        return self.trainer.resume if self.trainer else self._idle_resume

    @property
    def has_distributed(self) -> bool:
        """Return True once paceline.distribute() has joined the training."""
        return self.trainer is not None

    # The public API.

    @torch.inference_mode(mode=False)  # Tensors created in inference mode could not be updated later.
    def distribute(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None) -> None:
        """Add a model and its optimizer. The first call joins the training."""
        self._own.check("paceline.distribute()")
        if not any(group["params"] for group in optimizer.param_groups):
            raise UsageError("the optimizer has no parameters to train")
        if self.trainer and self.trainer.is_sharded != is_sharded(model, trained_parameters(optimizer)):
            raise UsageError(sharded_setup.MIXED)
        sharded_setup.reshard(model, optimizer)
        if self.launch.spec.ring or self.launch.spec.knobs.local is not None:
            embeddings.materialize(model, optimizer)
        elif self.launch.spec.checkpoint is not None:
            optimizer_extras.warn_if_lost_on_servers(optimizer)
        wrapper_checks.check(model, optimizer, self.launch.spec.checkpoint is not None, not self.launch.spec.ring)
        warn_of_modules_outside(model, optimizer)
        self._gpu.check_used(model.parameters())
        self._record_frozen(model)
        self.script.add_trained(model, optimizer)
        if model not in self._models:
            self._add_model(model)
        self.script.loaded.watch(optimizer)
        self._optimizers.append(optimizer)
        self._undistributed.add(model, optimizer)
        if self.trainer:
            self.trainer.add(model, optimizer, total_steps)
        else:
            self._connect(model, optimizer, total_steps)
        if self.launch.world_size > 1 and not self.resume.restored_steps(0):
            self._captured_steps.add(model, optimizer)
        if self._recorder is not None:
            self._recorder.add(model, optimizer)
            if self._recorder.replays_all:
                self.resume.stop_timed_snapshots()
            if self._recorder.restarts_all:
                self.restart_all_on_loss()

    def restart_all_on_loss(self, reason: str = "") -> None:
        """Make the loss of this worker restart the whole training from its newest checkpoint, and log the reason."""
        self.script.forbid_replay(reason)

    def _record_frozen(self, model: torch.nn.Module) -> None:
        """Record a model's frozen weights, to compare them on a resume.

        A model that is added after training has begun is skipped, because an earlier stage may have trained its
        weights.
        """
        is_saved = self.launch.spec.checkpoint is not None or self.launch.resume is not None
        if is_saved and self.launch.ordinal == 0 and not (self._has_read_data or self._data_sets.has_epoch_loop):
            known = {parameter for each in self._models for parameter in each.parameters()}
            frozen = ((name, each) for name, each in model.named_parameters() if not each.requires_grad)
            suffix = f" (model {len(self._models) + 1})" if self._models else ""
            self.script.run.add_frozen({name + suffix: each for name, each in frozen if each not in known})

    def _add_model(self, model: torch.nn.Module) -> None:
        """Track the entries of a new model's state dict that are neither parameters nor buffers."""
        launch = self.launch
        index = len(self._models)
        completes_servers = not launch.spec.ring and launch.ordinal == 0
        self._models[model] = final_weights.ModelOnServers(launch, index, model) if completes_servers else None
        if (launch.spec.checkpoint or launch.resume or launch.replaced) and (extra := ExtraState(model)):
            self.register({EXTRA_STATE.format(model=index): extra})

    def _connect(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None) -> None:
        process_counts.refuse_second_process(self.launch, self.store_client)
        self.trainer = factory.connect(self._context, model, optimizer, total_steps, self._unmodified)
        self._unmodified = None
        self._joined(unmodified=self.trainer.is_sharded)
        if self.trainer.is_sharded:
            self.restart_all_on_loss()
        if self.launch.spec.checkpoint is not None:
            self._preemption = Preemption(self.launch, self.trainer.abort, self._last_update)

    def torch_store(self, timeout: timedelta | None, rank: int | None = None, world_size: int | None = None) -> Any:
        """Return the store for a script that initializes torch.distributed itself. The first call joins."""
        if not self.launch.spec.ring:
            raise UsageError(NEEDS_RING)
        if self.trainer:
            raise UsageError(GROUP_EXISTS)
        if self._unmodified is None:
            process_counts.refuse_second_process(self.launch, self.store_client)
            self._gpu.check_visible()
            self._gpu.check_at_first_step()
            self._unmodified = UnmodifiedBackend(self._context, process_counts.miscount(self.launch, rank, world_size))
            if timeout:
                self._progress.respect(timeout.total_seconds())
            self._joined(unmodified=True)
        return self._unmodified.torch_store()

    def observe_ddp(self, wrapper: torch.nn.parallel.DistributedDataParallel) -> None:
        """Handle a DistributedDataParallel that the script has created."""
        distributed = {id(parameter) for optimizer in self._optimizers for parameter in trained_parameters(optimizer)}
        if not distributed.isdisjoint(map(id, wrapper.parameters())):
            raise UsageError(REDUCED_TWICE)
        if self._unmodified:
            self._unmodified.observe_ddp(wrapper)

    def report_keeping(self, keeping: Keeping) -> None:
        """Pass the state of `runPolicy.keepProgress` to the coordinator."""
        self._telemetry.progress.set_keeping(keeping)

    def flush_reports(self) -> None:
        """Send an unmodified script's remaining step reports, because this process is about to be terminated."""
        if self._unmodified:
            self._unmodified.abort()

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which gradients accumulate locally."""
        if self.trainer is None:
            raise UsageError("call paceline.distribute() before paceline.no_sync()")
        return self.trainer.no_sync()

    def stop_recomputing(self) -> None:
        """Drop a rejected gradient from now on, instead of yielding its batch again."""
        self.recomputes = False

    def loop_ended(self) -> None:
        """Handle the end of a training loop, after which the script expects to hold the trained model."""
        if self.trainer and self.trainer.rounds and self.trainer.rounds.end_round():
            self.resume.request_snapshot()

    def shard(self, loader: Any, presharded: bool | None = None, lengths: Any = None) -> ShardedLoader:
        """Return this worker's share of a loader, or the loader itself if it is already sharded."""
        if isinstance(loader, ShardedLoader):
            if lengths is not None:
                raise UsageError(ALREADY_SHARDED)
            return loader
        framework_recipes.check_trainer_loader(loader, self.launch.ordinal, self.resume.restored_steps(0) > 0)
        make_source = (
            legacy_batch_source
            if is_legacy_replay(self.launch)
            else partial(batch_source, presharded=presharded, lengths=lengths, collectives=self._collective_count)
        )
        replicas = self._data_sets.replicas
        source = make_source(loader, self._data_sets, replicas.index, replicas.workers)
        self.machine.set_up(shards_data=True)
        if lengths is not None:
            self.machine.set_up(balances_lengths=True)
        return ShardedLoader(loader, source, self)

    def steps(self, batches: Any, total: int) -> StepLoop:
        """Return a loop of `total` steps over a sharded loader. A resumed run skips the steps that it has completed."""
        if not isinstance(batches, ShardedLoader):
            raise UsageError(NOT_SHARDED.format(call="paceline.steps()", kind=type(batches).__qualname__))
        self._check_distributed("paceline.steps()")
        return self.loops.steps(batches, total)

    def numbered(self, batches: Any) -> Iterator[tuple[int, Any]]:
        """Return an iteration over a sharded loader, with each batch's index in its epoch."""
        if not isinstance(batches, ShardedLoader):
            raise UsageError(NOT_SHARDED.format(call="paceline.numbered()", kind=type(batches).__qualname__))
        return batches.numbered()

    def register(self, objects: Mapping[str, Any]) -> None:
        """Include objects in snapshots."""
        self.script.register(objects)
        self.resume.object_added()

    def completed_steps(self) -> int:
        """Return the restored step count."""
        self._check_distributed("paceline.completed_steps()")
        return self.resume.completed_steps()

    def _check_distributed(self, call: str) -> None:
        may_resume = self.launch.spec.checkpoint is not None or self.launch.resume is not None
        if self.backend is None or (may_resume and not self.has_distributed):
            raise UsageError(f"call paceline.distribute() before {call}")

    def report(self, values: dict[str, Any]) -> None:
        """Send values to the live table and the step log."""
        if self.store_client.is_alone:
            return
        if self.backend is None:
            raise UsageError("call paceline.distribute() before paceline.report()")
        if self._own:
            self.backend.report(values)
            if self._recorder is not None and not self.resume.is_repeating:
                self._recorder.reported(values)
        elif not self._warned_of_fork:
            self._warned_of_fork = True
            log.warning("paceline.report() is ignored in a forked process")

    # The methods that ShardedLoader calls.

    def correct_total_steps(self, added: int) -> None:
        """Correct the `total_steps` given to `distribute` by `added`, when a resumed run's epoch length changed."""
        self._telemetry.total_correction.steps = added

    def count_samples(self, count: int) -> None:
        """Record the size of the batch that the script receives."""
        self.script.loop.batch_received(count)
        self._telemetry.count_samples(count)

    def is_over(self) -> bool:
        """Return True if the training needs no more batches."""
        return bool(self.trainer and self.trainer.rounds and self.trainer.rounds.is_over)

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""
        return self.backend.last_step() if self.backend else None

    def accepted_steps(self) -> int:
        """Return the number of this process's steps that the servers accepted."""
        return self.trainer.accepted_steps if self.trainer else 0

    def counts_steps(self) -> bool:
        """Return True if the script has asked how many steps it has completed, and so keeps its own step count."""
        return self.resume.script_counts_steps

    def first_epoch(self, data_set: DataSet, count: int) -> int:
        """Return the epoch at which a loop of `count` epochs starts."""
        first = self._data_sets.first_epoch(data_set, count)
        if first:
            self.resume.epochs_skipped()
        return first

    @contextmanager
    def dry_run(self) -> Iterator[None]:
        """Let the script process one batch without effect: its steps, reports and collectives are ignored.

        A prefetching script steps only after the context, so the dry run then lasts until its next iteration starts.
        """
        run = self._dry_run.enter_context(self.trainer.dry_run()) if self.trainer else None
        try:
            with self.store_client.alone(run is not None):
                yield
        finally:
            if run is None or run.has_stepped:
                self._dry_run.close()

    def batch_requested(self, data_set: DataSet, iteration: Iteration | None) -> None:
        """Handle a request for the next batch. `iteration` is None if the script is starting a new iteration."""
        if iteration is None:
            if not self._has_read_data and self._models and self.resume.restored_steps(0):
                framework_recipes.check_lightning_resume(next(iter(self._models)))
            self._has_read_data = True
            self._dry_run.close()
        if self._recorder is not None:
            self._recorder.batch_requested(iteration)
        self._data_sets.record_request(data_set.number)
        self.resume.batch_requested(data_set.number, iteration)

    def iteration_ended(self, data_set: DataSet, iteration: Iteration) -> None:
        """Handle the end of an iteration."""
        self._last_epoch = iteration.epoch
        self.resume.iteration_ended(data_set.number, iteration)

    def _joined(self, unmodified: bool) -> None:
        self._has_stepped_alone = False
        self._watch_for_steps.remove()
        process_counts.mark_joined()
        if self.launch.spec.ring:
            process_groups.check_default_timeout()
        self._progress.start(unmodified)
        self.machine.set_up(is_distributed=not unmodified)

    def _stepped_alone(self, *_: Any) -> None:
        self._has_stepped_alone = self.launch.world_size > 1

    def _live_step(self) -> int | None:
        """Return the number of distributed steps so far, or None while the script repeats work after a resume."""
        resume = self.resume
        if (
            resume.is_before_position
            or resume.phase is ResumePhase.REPLAYING
            or self.store_client.is_alone
            or not self._own
        ):
            return None
        trainer = self.trainer
        if trainer is None:
            return 0
        return (trainer.rounds.steps if trainer.rounds else 0) or sum(group.number for group in trainer.groups)

    def _collective_count(self) -> int | None:
        return self.trainer.collective_count() if self.trainer else None

    def _position_reached(self) -> None:
        self.resume.position_reached()

    def _collective_called(self) -> CallSite:
        resume = self.resume
        if (framework := self.script.framework) is not None:
            is_early = resume.phase in UNRESTORED
            return CallSite(f"step {framework.steps}" if framework.steps else "", framework.steps > 0, is_early)
        position, in_epoch = self._data_sets.position_label()
        if in_epoch:
            resume.collective_called()
        return CallSite(position, in_epoch, resume.is_before_position, self._data_sets.has_stable_label())

    def _hold(self, checkpoint: int, is_last: bool) -> None:
        self._note_checkpoint(checkpoint)
        if self._recorder is not None:
            self._recorder.snapshot_sent(checkpoint)
        if self._preemption is not None:
            self._preemption.hold(checkpoint, is_last)

    def _note_checkpoint(self, step: int) -> None:
        """Write a checkpoint's step to a file for the pod's supervisor.

        The supervisor uploads the script's files once that checkpoint is complete.
        """
        if self.launch.results and self.launch.weights:
            note = Path(self.launch.weights, results_policy.CHECKPOINT_NOTE)
            draft = note.with_suffix(f".{self.launch.ordinal}")  # The workers of a pod share the note.
            with suppress(OSError):
                draft.write_text(str(step))
                draft.replace(note)

    # The end of the script.

    def _crashed(self, _: type[BaseException], error: BaseException, __: TracebackType | None) -> None:
        if self._own:
            self._abort()
            error = self._explain(error)
            self._write_failure(error)
        self._excepthook(type(error), error, error.__traceback__)

    def _end(self) -> None:
        """Leave the training at exit. Only a script that succeeded reports that it is done."""
        if self._has_ended or not self._own:
            return
        self._has_ended = True
        self._profiler.close()
        self._dry_run.close()
        self._undistributed.close()
        if self._preemption is not None:
            self._preemption.leave()
        error = self._exits.failed()
        if error is not None:
            self._fail(error)
        elif self._has_ended_early():
            self._fail_at_exit(UsageError(ENDED_EARLY), ENDED_EARLY)
        elif self._has_stepped_alone and not self._has_failed:
            self._fail_at_exit(UsageError(NEVER_DISTRIBUTED), NEVER_DISTRIBUTED)
        elif not self._has_failed and self._captured_steps.were_replayed():
            self._fail_at_exit(UsageError(CAPTURED), CAPTURED)
        if self.backend and not self._has_failed:
            self._check_last_steps()
            try:
                self._leave(self.backend)
            except OSError as problem:
                self._fail_at_exit(problem, f"the weights could not be written: {problem}")
            except UsageError as problem:
                self._fail_at_exit(problem, str(problem))
        self.store_client.close(leave=self.backend is None and not self._has_failed)
        self._progress.stop()
        self._telemetry.sampler.stop()
        if self.injected_delay.part is Slowed.DATA and not self.injected_delay.used:
            log.warning("--slow data had no effect, because the data did not come through paceline.shard()")

    def _leave(self, backend: Backend) -> None:
        try:
            for model in filter(None, self._models.values()):
                model.save_rest()
            if self._recorder is not None:
                self._recorder.script_ended(self.script.objects)
            backend.leave()
        finally:
            self._write_trace()  # A device's last steps are known only now.

    def _check_last_steps(self) -> None:
        """Check, at exit, that undistributed optimizers and weights loaded after the last update agree across workers.

        A difference fails the worker only if all workers should have equal weights. Otherwise it is a warning, because
        different weights give different gradients even for the same data.
        """
        knobs = self.launch.spec.knobs
        try:
            self._undistributed.compare()
            self._check_final_weights()
        except PacelineError as problem:
            if isinstance(problem, WeightsDiffer) and knobs.waits_for_all and knobs.local is None:
                self._fail_at_exit(problem, str(problem))
            script_warnings.warn("%s", problem)

    def _check_final_weights(self) -> None:
        if self.trainer and self.trainer.is_exact and self.trainer.has_loaded_weights():
            parameters = [parameter for optimizer in self._optimizers for parameter in local_parameters(optimizer)]
            forgotten_steps = 0 if self.script.own_objects() else self.resume.restored_steps(0)
            final_weights.check(parameters, self.store_client, forgotten_steps)

    def _has_ended_early(self) -> bool:
        """Return True if a resumed script ended before it trained anything.

        A replacement worker is exempt if the strategy does not wait for all workers.
        """
        is_harmless = self.launch.incarnation > 0 and not self.launch.spec.knobs.waits_for_all
        return self.resume.would_end_early and not (is_harmless or self._has_failed or self.is_over())

    def _fail(self, error: BaseException) -> None:
        """Abort the backend and write the failure record, for a script that exits with an error.

        The record holds the message passed to sys.exit, or the exception that the script handled. The parent reports
        the exit code.
        """
        self._abort()
        cause = error.__context__ if isinstance(error, SystemExit) and not isinstance(error.code, str) else error
        if cause is not None:
            self._write_failure(self._explain(cause))
        elif isinstance(error, SystemExit):
            failure.write_exit(error, self.launch.termination_log, self._last_update())

    def _write_failure(self, error: BaseException) -> None:
        failure.write(error, self.launch.termination_log, self._last_update())

    def _last_update(self) -> dict[str, int]:
        """Return the `step` field for a failure record, or {} if this worker does not know the training's step."""
        knobs = self.launch.spec.knobs
        last = self.last_step() if knobs.waits_for_all and knobs.local is None else None  # Each step is an update.
        return {"step": last.version} if last else {}

    def _fail_at_exit(self, error: BaseException, message: str) -> NoReturn:
        self._fail(error)
        log.error("%s", message)
        sys.stdout.flush()
        os._exit(1)  # An atexit handler has no other way to change the exit code.

    def _abort(self) -> None:
        self._has_failed = True
        if self._preemption is not None:
            self._preemption.leave()
        if self.backend:
            self.backend.abort()
            self._write_trace()

    def _write_trace(self) -> None:
        try:
            self._telemetry.trace.write(self.launch.output)
        except OSError as problem:  # The trace is only informational, so a full disk does not fail the training.
            log.warning("the trace could not be written: %s", problem)

    def _explain(self, error: BaseException) -> BaseException:
        """Return a more helpful error in place of the one that ended the script, or the same error if none applies."""
        if refusal := explain_symmetric_memory(error) or explain_hidden_gpu(error, os.environ):
            return refusal
        error = self.backend.explain(error) if self.backend else error
        resume = self.resume
        ran_out = isinstance(error, StopIteration) or isinstance(error.__cause__, StopIteration)
        had_no_batch = self._has_read_data if resume.is_before_position else resume.follows_empty_epoch and not ran_out
        if ran_out and resume.is_before_position and resume.script_counts_steps and self._last_epoch > 0:
            # It restarted its loader after the first skipped epoch, and would count each dry-run batch as a step.
            explained: PacelineError = UsageError(RAN_OUT)
        elif had_no_batch and not self.needs_dry_runs and not isinstance(error, PacelineError):
            explained = BatchNeeded(
                f"{type(error).__name__}: {error}: the script failed in an epoch that the resume skips and that has no "
                "batches; it will be restarted, and get one dry-run batch in each such epoch"
            )
        elif isinstance(error, StopIteration) and resume.snapshot is not None:
            explained = UsageError(COUNTS_BATCHES)
        else:
            return error
        explained.__cause__ = error
        return explained
