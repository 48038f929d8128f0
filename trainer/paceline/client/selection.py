"""Resolve a command-line argument to a run folder, a training in the cluster or, by default, the newest run."""

import re

from paceline.client.cluster_training import ClusterTraining
from paceline.client.kubectl import Kubectl, KubectlError
from paceline.diagnosis.reports.sources import run_folders
from paceline.diagnosis.reports.sources.training_source import TrainingSource
from paceline_core.errors import SpecError

NAME = re.compile(r"[a-z]([-a-z0-9]*[a-z0-9])?")  # A valid training name.


def find(named: str | None, namespace: str | None, kubectl: Kubectl, active_first: bool = False) -> TrainingSource:
    """Return the training that the name and namespace refer to. Raises SpecError."""
    if named is None and namespace is not None:
        raise SpecError([f"-n {namespace}: also give the name of a training in that namespace"])
    if named is None:
        return run_folders.newest(active_first)
    run = run_folders.at(named) if namespace is None else None
    if run is not None:
        return run
    if not NAME.fullmatch(named):
        raise SpecError([f"{named}: is not a run folder (there is no {run_folders.MANIFEST} in it)"])
    try:
        return ClusterTraining(named, namespace or kubectl.namespace(), kubectl)
    except KubectlError as error:
        raise SpecError([f"there is no run folder {named}, and the cluster cannot be queried: {error}"]) from None
