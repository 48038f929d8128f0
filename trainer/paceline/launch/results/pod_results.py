"""Keep a pod's results: its final weights, and the files that the script writes into its working directory."""

import errno
import math
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from paceline.base.storage.fence import Fence
from paceline.base.terminal.standard_streams import say
from paceline.launch.results import refused_files, shared_folders, upload_pass, working_directory
from paceline.launch.results.background_sync import BackgroundSync, checkpoint_step
from paceline.launch.results.backlog import Backlog
from paceline.launch.results.captured_files import Captured
from paceline.launch.results.file_sync import FileSync
from paceline.launch.results.held_files import POLL_SECONDS, HeldFiles, Source
from paceline.launch.results.pod_archive import PodArchive, empty_index
from paceline.launch.results.pod_messages import TransferLog, warn
from paceline.launch.results.result_files import Kind, PodState
from paceline.launch.results.unfinished_files import OpenFiles
from paceline.launch.results.upload_pass import UploadPass
from paceline.launch.results.working_directory import WorkingDirectory, version
from paceline.training.model import weight_files
from paceline_core.diagnosis.script_progress import CONTINUES_RUN
from paceline_core.errors import PacelineError, ResultsNotSaved, StoreRefused, Superseded
from paceline_core.lifecycle.launch import RUN_ID, ProcessSettings, Role
from paceline_core.manifest import results_policy
from paceline_core.manifest.checkpoint_policy import Resume
from paceline_core.manifest.results_policy import Outcome, Results

RETRY_PAUSE_SECONDS = 15.0
REFUSED = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR)  # A restart would not cure these.


class PodResults:
    """The results of a pod that has no storage location. The pod keeps them until a client fetches them.

    Create the object before the script starts, because it records which files already exist. `directory` is None if
    only the pod's weights are kept. The main thread calls `begin` before each attempt, and `hold` after the last.
    """

    def __init__(self, launch: ProcessSettings, directory: WorkingDirectory | None) -> None:
        self._launch = launch
        self._directory = directory
        self._sync = FileSync(directory) if directory else None
        self._scratch = Path(launch.weights or results_policy.SCRATCH)
        self._weights_folder = Path(launch.output or self._scratch)
        self._old_weights: dict[str, int] = {}
        folders: dict[Kind, Path] = {"files": directory.path} if directory else {}
        folders["weights"] = self._weights_folder
        self._held = HeldFiles(self._scratch / Path(results_policy.HELD).name, launch.name, folders)

    def begin(self, launch: ProcessSettings) -> dict[str, str]:
        """Prepare for an attempt, and return extra environment variables for the attempt's processes."""
        self._launch = launch
        self._old_weights = self._weight_versions()
        for note in (results_policy.CHECKPOINT_NOTE, results_policy.TOO_LARGE_NOTE):
            (self._scratch / note).unlink(missing_ok=True)
        return {}

    def hold(self, state: PodState, seconds: float, is_interrupted: Callable[[], bool]) -> Outcome:
        """Wait up to `seconds` for a client to fetch the results."""
        try:
            sources, is_all = self._held.fitting(self._unsaved())
            if sources:
                self._held.offer(replace(empty_index(self._launch), state=state), sources)
        except OSError as error:
            warn(f"the results cannot be read, so they are lost: {error}")
            return Outcome.NOT_FETCHED
        if sources and not self._held.wait(seconds, is_interrupted):
            say("paceline: no client fetched the results, so they are lost; submit with --storage to keep them")
            return Outcome.NOT_FETCHED
        has_all_weights = not (self._scratch / results_policy.TOO_LARGE_NOTE).exists()
        return Outcome.SAVED if is_all and has_all_weights else Outcome.TOO_LARGE

    def _unsaved(self) -> list[Source]:
        names = self._sync.changes()[0] if self._sync else {}
        return [*(("weights", name) for name in self._new_weights()), *(("files", name) for name in names)]

    def _new_weights(self) -> list[str]:
        """Return the names of the weight files that this attempt has written."""
        return [name for name, found in self._weight_versions().items() if found != self._old_weights.get(name)]

    def _weight_versions(self) -> dict[str, int]:
        launch = self._launch
        if launch.role is Role.WORKER:
            processes = launch.spec.workers.processes
            ranks = range(launch.ordinal * processes, (launch.ordinal + 1) * processes)
            patterns = weight_files.of_workers(ranks, launch.spec.ring)
        else:
            patterns = weight_files.of_server(launch.ordinal)
        paths = (path for pattern in patterns for path in sorted(self._weights_folder.glob(pattern)))
        return {path.name: version(path.stat()) for path in paths if path.suffix != ".tmp"}


class StoredResults(PodResults):
    """The results of a pod with storage. The main thread calls `begin` before each attempt, and `save` after it.

    `on_change` gets the state of the results and its details when they change between those calls, from any thread.
    """

    _archive: PodArchive
    _open_files: OpenFiles

    def __init__(
        self,
        launch: ProcessSettings,
        directory: WorkingDirectory | None,
        resumes: bool,
        is_terminating: Callable[[], bool],
        on_change: Callable[[str, str], None],
    ) -> None:
        super().__init__(launch, directory)
        self._resumes = resumes
        self._is_terminating = is_terminating
        self._on_change = on_change
        self._background: BackgroundSync | None = None
        self._backlog = Backlog(launch.timeouts.results_interval)
        self._reported = ""
        self._shared: tuple[str, ...] = ()
        self._advice_due = time.monotonic() if launch.ordinal == 0 else math.inf
        self._is_latest = False

    def begin(self, launch: ProcessSettings) -> dict[str, str]:
        """Test write access, restore the files, and start uploading changes. Raises OSError or a PacelineError."""
        super().begin(launch)
        uid = str(launch.results).rpartition("/")[2]
        try:
            archive = self._archive = PodArchive(launch, str(launch.results))
            run, merged = archive.open(self._resumes)
        except (StoreRefused, OSError) as error:
            if isinstance(error, OSError) and error.errno not in REFUSED:
                raise
            fix = "give the pods write access, or choose another location"
            raise ResultsNotSaved(f"the results cannot be stored in spec.results.to ({error}); {fix}") from None
        if self._sync is None:
            archive.index = replace(archive.index, has_gap=False)
        else:
            if archive.index.has_gap:
                warn(f"an earlier pod of {launch.name} ended before it had stored its last changes, if it had any")
            self._shared = shared_folders.claim(self._results_folder, uid, self._sync.root)
            prefixes = tuple(f"{folder}/" for folder in self._shared)
            for name in [name for name in merged if name.startswith(prefixes)]:  # The client has copied them there.
                del merged[name]
                archive.history.files.pop(name, None)
            self._sync.restore(archive, merged)
        del merged  # It is as large as the listing that is read next.
        archive.begin()
        if self._has_shared_files():
            self._mark_latest()
        if self._directory is not None:
            self._open_files = OpenFiles(self._directory.path)
            self._backlog = Backlog(launch.timeouts.results_interval)
            self._reported = ""
            self._background = BackgroundSync(launch, self._open_files, self, self._is_terminating)
        return {RUN_ID: run.replace("-", "")} | ({} if run == uid else {CONTINUES_RUN: "1"})

    @property
    def fence(self) -> Fence:
        """Return the fence that detects when a newer pod takes over these results. `begin` claims it."""
        return self._archive.fence

    def store_changes(self, most_bytes: float) -> bool:
        """Upload the files that the running script has changed, up to `most_bytes`.

        Return False if some files could not be uploaded yet. An error is recorded in the backlog instead of being
        raised.
        """
        try:
            is_complete = self._pass(PodState.RUNNING).run(most_bytes)
            self._mark_latest()
            self._advise()
        except Exception as error:  # The last pass raises it again if it lasts.
            self._backlog.error = getattr(error, "strerror", None) or str(error)
            with suppress(OSError):
                self._backlog.begin_pass(self._sync.changes()[0] if self._sync else ())
            return True
        return is_complete

    def has_new_save(self) -> bool:
        """Return True if the script has created or rewritten a file. A file that has only grown counts as a log."""
        assert self._sync is not None, "only a working directory is stored in the background"
        copies = self._sync.copies
        with suppress(OSError):  # The next pass reports it.
            changed = (each for each in self._sync.changes()[0].items() if not self._backlog.has(each[0]))
            return any(name not in copies or file.size <= copies[name].size for name, file in changed)
        return False

    def report(self) -> None:
        """Report to the operator and the log if uploads are behind, or if files were withheld from the script."""
        behind = self._backlog.describe()
        text = behind or refused_files.describe(self._archive.index)
        self._on_change(Outcome.BEHIND if behind else Outcome.WITHHELD if text else "", text)
        if text and text != self._reported:
            say(f"\npaceline: {self._launch.name} {text}")
        self._reported = text

    def save(self, state: PodState, was_killed: bool = False, message: str = "") -> Outcome:
        """Upload the remaining results after all of the pod's processes have exited.

        `message` is their termination message. Raises ResultsNotSaved.
        """
        if self._background is not None:
            self._open_files.end(was_killed)
            self._background.close()
        if state is PodState.FAILED and (sync := self._sync):
            self._archive.index = refused_files.after_failure(
                self._archive.index, message, sync.restored, str(sync.root)
            )
        try:
            self._store_with_retries(state)
        except (PacelineError, OSError) as error:
            raise ResultsNotSaved(f"the script {state}, but its results could not be saved: {error}") from None
        finally:
            self._held.withdraw()
        return Outcome.POSSIBLY_INCOMPLETE if self._archive.index.has_gap else Outcome.SAVED

    def _store_with_retries(self, state: PodState) -> None:
        """Upload the remaining results, retrying until the timeout.

        During the retries, a client can fetch the files directly from the pod.
        """
        seconds = self._launch.timeouts.results_retry
        deadline = None
        while True:
            try:
                self._store_rest(state)
                return
            except (PacelineError, OSError) as error:
                if isinstance(error, Superseded) or self._is_terminating():
                    raise
                if deadline is None:
                    deadline = time.monotonic() + seconds
                    holds = f"{self._launch.name} retries for {seconds / 60:g} minutes"
                    say(f"paceline: the upload failed ({error}); {holds}, and `paceline download` can fetch the files")
                    self._offer(state)
                if time.monotonic() >= deadline:
                    self._held.wait(0, self._is_terminating)
                    raise
            retry_at = min(deadline, time.monotonic() + RETRY_PAUSE_SECONDS)
            while time.monotonic() < retry_at and not self._is_terminating():
                time.sleep(POLL_SECONDS)

    def _offer(self, state: PodState) -> None:
        uploaded: list[Source] = [("files", name) for name in self._archive.history.files if self._sync]
        with suppress(OSError):
            self._held.offer(replace(self._archive.index, state=state), dict.fromkeys([*self._unsaved(), *uploaded]))
        self._on_change(Outcome.RETRYING, "")

    def _store_rest(self, state: PodState) -> None:
        archive = self._archive
        self._store_weights()
        if self._sync is None:
            archive.commit(state)
        else:
            self._pass(state).run()
        # A training that ended at its start must not hide the results of the one before it.
        if (
            state is PodState.SUCCEEDED
            or archive.history.files
            or checkpoint_step(self._launch)
            or self._has_shared_files()
        ):
            self._mark_latest()
        if state is PodState.SUCCEEDED:
            try:
                archive.settle()
            except (PacelineError, OSError) as error:
                warn(f"some results are not at their usual paths, but `paceline download` finds them: {error}")

    def _store_weights(self) -> None:
        archive = self._archive
        statuses = {name: (self._weights_folder / name).stat() for name in self._new_weights()}
        stored = {(file.name, file.modified) for file in archive.weights.values()}
        sizes = {name: each.st_size for name, each in statuses.items() if (name, each.st_mtime_ns) not in stored}
        progress = TransferLog("storing the final weights", sizes)
        for name in sizes:
            archive.check_current()
            with closing(Captured.of((self._weights_folder / name).resolve())) as captured:
                file = upload_pass.upload(archive, "weights", name, captured, progress)
            if file is None:
                raise OSError(f"{name} changed during its upload")
            archive.weights[name] = file

    def _pass(self, state: PodState) -> UploadPass:
        assert self._sync is not None, "only a working directory has passes"
        return UploadPass(self._sync, self._archive, self._backlog, self._open_files, self._scratch, state)

    @property
    def _results_folder(self) -> str:
        return str(self._launch.results).rpartition("/")[0]

    def _has_shared_files(self) -> bool:
        return bool(self._shared) and any(shared_folders.sizes(self._results_folder))

    def _advise(self) -> None:
        """Recommend `--shared-dir` once, if the files are too large to copy to every pod after a restart.

        This reads every pod's index.
        """
        spec = self._launch.spec
        if self._sync is None or time.monotonic() < self._advice_due:
            return
        self._advice_due = time.monotonic() + spec.workers.replicas
        room = shutil.disk_usage(self._sync.root).free + sum(file.size for file in self._sync.copies.values())
        if advice := shared_folders.advice(self._archive.indexes(), room, spec.run_policy.start_timeout_seconds):
            warn(advice)
            self._advice_due = math.inf

    def _mark_latest(self) -> None:
        # Pods without files leave it to the first, because stores limit the rate of writes to one object.
        is_first = self._launch.role is Role.WORKER and self._launch.ordinal == 0
        if not self._is_latest and (is_first or self._archive.history.files):
            self._archive.mark_latest()
            self._is_latest = True


def policy_of(environment: Mapping[str, str]) -> Results:
    """Parse the part of `spec.results` that the operator passes to pods in an environment variable."""
    return Results.model_validate_json(environment.get(results_policy.POLICY, "{}"), extra="ignore")


def of_pod(
    launch: ProcessSettings, policy: Results, is_terminating: Callable[[], bool], on_change: Callable[[str, str], None]
) -> PodResults | None:
    """Create the object that keeps this pod's results, or return None if it has none to keep. Raises UsageError."""
    if launch.results is None or launch.role is Role.COORDINATOR:
        return None
    directory = None
    if launch.role is Role.WORKER:
        if (mount := working_directory.volume_of(Path.cwd())) is None:
            directory = WorkingDirectory(Path.cwd(), policy.exclude)
        elif launch.ordinal == 0:
            say(f"paceline: the working directory is on the volume at {mount}, so its files are not among the results")
    if not results_policy.is_stored(launch.results):
        return PodResults(launch, directory)
    checkpoints = launch.spec.checkpoint
    resumes = policy.resume or (checkpoints is not None and checkpoints.resume is Resume.AUTO)
    return StoredResults(launch, directory, resumes, is_terminating, on_change)
