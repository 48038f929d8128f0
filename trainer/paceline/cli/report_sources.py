"""Resolve an argument of `paceline report` to a run folder, downloading a cluster's saved report if necessary."""

from paceline.client import Client, reports
from paceline.client.api import Api
from paceline.client.kubectl import Kubectl
from paceline.client.pod_settings import VOLUME_SCHEME
from paceline.client.selection import NAME
from paceline.diagnosis.reports.sources import run_folders, saved_reports
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline_core.errors import SpecError
from paceline_core.manifest.checkpoint_policy import is_in_object_store


def find_run(name: str, namespace: str | None, kubectl: Kubectl) -> Run:
    """Return the run for a run folder, a checkpoint location or a training's name. Raises SpecError."""
    is_saved = namespace is None and saved_reports.is_saved_in(name)
    if namespace is None and not is_saved and (run := run_folders.at(name)) is not None:
        return run
    if name.startswith(VOLUME_SCHEME):
        return reports.of_volume(Api(kubectl, namespace), name)
    if is_in_object_store(name) or is_saved:
        return saved_reports.to_run(saved_reports.read(name))
    no_folder = f"{name}: is not a run folder (there is no {run_folders.MANIFEST} in it)"
    if not NAME.fullmatch(name):
        raise SpecError([no_folder])
    try:
        client = Client(Api(kubectl, namespace).namespace, kubectl.chosen_context)
        training = client.get(name)
    except SpecError as error:
        raise SpecError([str(error) if namespace else f"{no_folder}, and {error}"]) from None
    return reports.of_training(client.api, training)
