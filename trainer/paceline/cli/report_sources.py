"""Resolve an argument of `paceline report` or `describe` to a run folder, downloading a record if necessary."""

from paceline.base.terminal import slow_work, standard_streams
from paceline.client import records
from paceline.client.api import TRAININGS, Api
from paceline.client.kubectl import Kubectl
from paceline.client.records import Record
from paceline.client.selection import NAME
from paceline.client.training_info import TrainingInfo
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline_core.errors import SpecError


def find_run(name: str, namespace: str | None, kubectl: Kubectl) -> Run:
    """Return the run for a run folder, a storage address or a training's name. Raises SpecError."""
    found = find(name, namespace, kubectl)
    if isinstance(found, Run):
        return found
    api, training = found
    record = Record.of_training(training)
    if record is None:
        raise SpecError([f"{name}: has saved no report: {records.NO_RECORD}; use `paceline describe {name}`"])
    return download(record, api)


def find(name: str, namespace: str | None, kubectl: Kubectl) -> Run | tuple[Api, TrainingInfo]:
    """Return the training with this name if the cluster has it, and otherwise a run folder. Raises SpecError."""
    is_address = "://" in name or (namespace is None and records.is_address(name))
    if namespace is None and not is_address and (run := run_folders.at(name)) is not None:
        return run
    if is_address:
        record = Record.of_address(name)
        return download(record, Api(kubectl, namespace) if record.needs_cluster else None)
    no_folder = f"{name}: is not a run folder (there is no {run_folders.MANIFEST} in it)"
    if not NAME.fullmatch(name):
        raise SpecError([no_folder])
    try:
        api = Api(kubectl, namespace)
        resource = api.get(TRAININGS, name)
        if resource is not None:
            return api, TrainingInfo(resource)
        record = records.of_deleted(api, name)
    except SpecError as error:
        raise SpecError([str(error) if namespace else f"{no_folder}, and {error}"]) from None
    return download(record, api)


def download(record: Record, api: Api | None) -> Run:
    """Download a record into ./runs. Raises SpecError."""
    with slow_work.announce(f"reading {record.location.url}", standard_streams.say):
        return record.download(api)
