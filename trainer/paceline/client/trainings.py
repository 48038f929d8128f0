"""The client: create, inspect, suspend and delete the trainings of one namespace."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from paceline.client import code_delivery, code_upload, pod_logs
from paceline.client.api import TRAININGS, Api, Object, current_namespace
from paceline.client.cluster_training import ENDED
from paceline.client.kubectl import KubectlError
from paceline.client.submission import Submission
from paceline_core.errors import SpecError
from paceline_core.run_policy import RunPolicy
from paceline_core.spec import API_VERSION, KIND

POLL_SECONDS = 1.0
OPERATOR_SECONDS = 30  # How long a new training may be without a status.
OUTAGE_SECONDS = 300  # How long `wait` and `follow` retry a cluster that does not answer.
DELETE_MINUTES = 10


@dataclass(frozen=True)
class TrainingInfo:
    """A training as the API server had it at one moment. `resource` is the whole object."""

    resource: Object

    @property
    def name(self) -> str:
        """Return the training's name."""
        return str(self.resource["metadata"]["name"])

    @property
    def created(self) -> datetime:
        """Return the time of its creation."""
        return datetime.fromisoformat(self.resource["metadata"]["creationTimestamp"])

    @property
    def status(self) -> dict[str, Any]:
        """Return its status, which is empty until the operator has seen it."""
        return self.resource.get("status") or {}

    @property
    def phase(self) -> str:
        """Return its phase, such as Pending, Running, Succeeded or Failed."""
        return str(self.status.get("phase", "Pending"))

    @property
    def message(self) -> str:
        """Return the operator's explanation of the phase."""
        return str(self.status.get("message", "no operator has seen it yet"))

    @property
    def has_ended(self) -> bool:
        """Return True if it has succeeded or failed."""
        return self.phase in ENDED


class Client:
    """The trainings of one namespace, by default that of kubectl's current context.

    The constructor and every method raise SpecError, whose text has the cause and the fix.
    """

    def __init__(self, namespace: str | None = None) -> None:
        default = current_namespace()  # It also checks for a kubeconfig, without which kubectl would try localhost.
        self.api = Api(namespace or default)

    @property
    def namespace(self) -> str:
        """Return the namespace."""
        return self.api.namespace

    def submit(self, submission: Submission, *, code_store: str | None = None, replace: bool = False) -> str:
        """Upload the code, create the training, and wait until the operator has seen it.

        Args:
            submission: The manifest and its code.
            code_store: An object store's URL or pvc://CLAIM/FOLDER, for code that is too large for a Secret.
            replace: Delete an existing training with the same name, instead of refusing to submit.

        Returns:
            The training's name.
        """
        metadata = submission.manifest["metadata"]
        if metadata.get("namespace", self.namespace) != self.namespace:
            other = metadata["namespace"]
            raise SpecError([f"the manifest is for namespace {other}, not {self.namespace}; use -n {other}"])
        if submission.code is None:
            if code_store is not None:
                raise SpecError(["--code-store has no code to store; also give --code"])
            self._check(submission.manifest, replace)
            self._create(submission.manifest, replace)
        else:
            with code_upload.packed(submission.code, submission.name, code_store) as code:
                self._submit_with(code, submission.manifest, replace)
        self._wait_for_operator(submission.name)
        return submission.name

    def get(self, name: str) -> TrainingInfo:
        """Return a training."""
        resource = self.api.get(TRAININGS, name)
        if resource is None:
            where = f"there is no training {name} in namespace {self.namespace}"
            raise SpecError([f"{where}; see `paceline list`, or choose another namespace with -n"])
        return TrainingInfo(resource)

    def list(self) -> Sequence[TrainingInfo]:
        """Return all trainings, oldest first."""
        return sorted(map(TrainingInfo, self.api.items(TRAININGS)), key=lambda training: training.created)

    def logs(self, name: str, replica: str = "worker-0", tail: int | None = None) -> str:
        """Return the log of one pod, such as worker-1 or ps-0, or only its last `tail` lines."""
        training = self.get(name)
        pod = self.api.get("pods", f"{name}-{replica}")
        if pod is None:
            saved = (training.resource["spec"].get("checkpoint") or {}).get("to")
            fix = f"`paceline report {name}` fetches the saved lines" if saved else "name a pod that exists"
            raise SpecError([f"{name} is {training.phase} and has no pod {replica}; {fix}"])
        containers = pod_logs.started(pod)
        if not containers:
            raise SpecError([f"{replica} of {name} has not started ({training.message}); wait for it with --follow"])
        return self.api.log(pod["metadata"]["name"], containers[-1][0], tail)

    def wait(self, name: str, timeout: float | None = None) -> TrainingInfo:
        """Return a training once it has succeeded or failed. Raises TimeoutError after `timeout` seconds."""
        began = time.monotonic()
        while not (training := self._get_patiently(name)).has_ended:
            if timeout is not None and time.monotonic() - began > timeout:
                raise TimeoutError(f"{name} is still {training.phase}: {training.message}")
            time.sleep(POLL_SECONDS)
        return training

    def follow(
        self,
        name: str,
        on_line: Callable[[str, str], object] = print,
        on_status: Callable[[TrainingInfo], object] = lambda _: None,
        replicas: Sequence[str] = (),
        tail: int | None = None,
    ) -> TrainingInfo:
        """Stream a training's logs, across restarts, and return it once it has succeeded or failed.

        Args:
            name: The training.
            on_line: Called with a pod's replica name and one line of its log.
            on_status: Called with the training after each poll.
            replicas: The pods to follow. By default, the first server and the first workers.
            tail: The most lines to show of what each pod has already logged.
        """
        training = self.get(name)
        with pod_logs.LogStreams(self.api, training.resource, replicas, tail, on_line) as streams:
            while not training.has_ended:
                on_status(training)
                streams.forward(POLL_SECONDS)
                training = self._get_patiently(name)
            streams.drain()
        on_status(training)
        return training

    def suspend(self, name: str) -> None:
        """Suspend a training. It saves a checkpoint if it has `spec.checkpoint`, and its pods are removed."""
        self._set_suspended(name, True)

    def resume(self, name: str) -> None:
        """Resume a suspended training."""
        self._set_suspended(name, False)

    def delete(self, name: str) -> None:
        """Delete a training, and wait until its pods are gone. Its checkpoints are kept."""
        self.get(name)
        self.api.delete(TRAININGS, name)
        deadline = time.monotonic() + 60 * DELETE_MINUTES
        while self.api.get(TRAININGS, name) or self.api.items("pods", pod_logs.selector(name)):
            if time.monotonic() > deadline:
                raise SpecError([f"{name} is still being deleted after {DELETE_MINUTES} min; see `kubectl get pods`"])
            time.sleep(POLL_SECONDS)

    def _submit_with(self, code: code_upload.PackedCode, manifest: Object, replace: bool) -> None:
        document = code_delivery.with_code(manifest, code.archive)
        self._check(document, replace)
        code.upload(self.api, manifest)  # First, so that no pod ever waits for code that an interrupt kept back.
        try:
            metadata = self._create(document, replace)["metadata"]
        except SpecError:
            if code.secret is not None:
                with suppress(SpecError):
                    self.api.delete("secrets", code.secret)
            raise
        if code.secret is not None:
            owner = {"apiVersion": API_VERSION, "kind": KIND, "name": metadata["name"], "uid": metadata["uid"]}
            self.api.patch("secrets", code.secret, {"metadata": {"ownerReferences": [owner]}})

    def _check(self, document: Object, replace: bool) -> None:
        """Have the API server check a training before anything is uploaded or deleted for it."""
        name = document["metadata"]["name"]
        if not code_delivery.trainer_of(document).get("image"):
            raise SpecError([f"{name}: its workers have no image; set one in the manifest, or with --image"])
        try:
            self.api.create(TRAININGS, document, dry_run=True)
        except KubectlError as error:
            if error.reason != "AlreadyExists":
                raise
            if not replace:
                taken = f"a training named {name} already exists in namespace {self.namespace}"
                raise SpecError([f"{taken}: choose another --name, or delete it first with --replace"]) from None

    def _create(self, document: Object, replace: bool) -> Object:
        name = document["metadata"]["name"]
        if replace and self.api.get(TRAININGS, name) is not None:
            self.delete(name)
        return self.api.create(TRAININGS, document)

    def _wait_for_operator(self, name: str) -> None:
        deadline = time.monotonic() + OPERATOR_SECONDS
        own = RunPolicy().managed_by
        while not (training := self.get(name)).status:
            if training.resource["spec"].get("runPolicy", {}).get("managedBy", own) != own:
                return
            if time.monotonic() > deadline:
                unseen = f"{name} was created, but no operator has picked it up, so it cannot start yet"
                raise SpecError([f"{unseen}: check that Paceline's operator runs and watches {self.namespace}"])
            time.sleep(POLL_SECONDS / 4)

    def _set_suspended(self, name: str, suspended: bool) -> None:
        training = self.get(name)
        if training.has_ended:
            raise SpecError([f"{name} has already ended ({training.phase}); run it again with `submit --replace`"])
        self.api.patch(TRAININGS, name, {"spec": {"runPolicy": {"suspend": suspended}}})

    def _get_patiently(self, name: str) -> TrainingInfo:
        """Return a training, retrying during an outage of the API server or of the user's network."""
        deadline = time.monotonic() + OUTAGE_SECONDS
        while True:
            try:
                return self.get(name)
            except KubectlError as error:
                if error.reason in ("Forbidden", "NotFound") or time.monotonic() > deadline:
                    raise
            time.sleep(POLL_SECONDS)
