"""Resolve an argument of `paceline report` or `describe` to a run folder, downloading a record if necessary."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paceline.base.terminal import slow_work, standard_streams
from paceline.client import records, selection
from paceline.client.api import TRAININGS, Api
from paceline.client.cluster_training import ClusterTraining
from paceline.client.kubectl import Kubectl
from paceline.client.records import RecordAddress
from paceline.client.selection import NAME
from paceline.client.training_info import TrainingInfo
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline_core.errors import SpecError
from paceline_core.status import Status
from paceline_core.story import run_ids


@dataclass(frozen=True)
class RunFinder:
    """A finder of runs, with the command's options. It downloads records into `parent`. Methods raise SpecError."""

    kubectl: Kubectl
    namespace: str | None
    user: int | None  # The user ID of a pod that reads a volume.
    parent: Path = run_folders.RUNS
    storage: str | None = None  # The project's, in which the ID of a deleted training is looked up.

    def run(self, name: str) -> Run:
        """Return the run for a run folder, a storage address, a training's name or a run's ID."""
        found = self.find(name)
        return found if isinstance(found, Run) else self.of_training(found, self._current_status(found))

    def find(self, name: str) -> Run | TrainingInfo:
        """Return the training with this name if the cluster has it, and otherwise a run folder."""
        if run_ids.GIVEN.fullmatch(name) and (self.namespace is not None or run_folders.at(name) is None):
            name = selection.name_or_address(name, self.kubectl, self.namespace, self.storage)
        if "://" in name or (self.namespace is None and records.is_address(name)):
            return self._download(RecordAddress.of_address(name, self.user))
        if self.namespace is None and (run := run_folders.at(name)) is not None:
            return run
        no_folder = f"{name}: is not a run folder (there is no {run_folders.MANIFEST} in it)"
        if not NAME.fullmatch(name):
            raise SpecError([no_folder])
        try:
            api = Api(self.kubectl, self.namespace)
            resource = api.get(TRAININGS, name)
            if resource is not None:
                return TrainingInfo(resource)
            record = records.of_deleted(api, name)
        except SpecError as error:
            raise SpecError([str(error) if self.namespace else f"{no_folder}, and {error}"]) from None
        return self._download(record)

    def of_training(self, training: TrainingInfo, status: Status | None = None) -> Run:
        """Download the record of a training in the cluster, with its current `status` if that is given."""
        record = RecordAddress.of_training(training)
        if record is None:
            raise SpecError([f"{training.name}: has saved no report: {records.NO_RECORD}"])
        return self._download(record, status)

    def _current_status(self, training: TrainingInfo) -> Status | None:
        """Return the status of a training that has a record and makes steps, if its control server answers."""
        if training.phase != "Running" or not training.status.get("step") or "record" not in training.status:
            return None
        with suppress(SpecError):
            namespace = training.resource["metadata"]["namespace"]
            return ClusterTraining(training.name, namespace, self.kubectl).snapshot().status
        return None

    def _download(self, record: RecordAddress, status: Status | None = None) -> Run:
        api = Api(self.kubectl, self.namespace) if record.needs_cluster else None
        with slow_work.announce(f"reading {record.location.url}", standard_streams.say):
            return record.download(api, self.parent, status)
