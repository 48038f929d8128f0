"""Inspect a DistributedTraining through the Kubernetes API, without Prometheus."""

import base64
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError

from paceline.client.kubectl import SECONDS, Kubectl, KubectlError
from paceline.diagnosis.reports import status_answer
from paceline.diagnosis.reports.sources import local_process
from paceline.diagnosis.reports.sources.training_source import PageSource, Snapshot, with_ranks
from paceline.diagnosis.reports.status_answer import Answer, Clean
from paceline_core.diagnosis.attempt_progress import StepOrigin
from paceline_core.errors import SpecError
from paceline_core.lifecycle import signatures
from paceline_core.lifecycle.launch import Role, replicas
from paceline_core.manifest import validation
from paceline_core.reporting import profiling
from paceline_core.spec import API_VERSION, METRICS_PORT, TrainingSpec, is_ring, topology_of
from paceline_core.status import GoodputStatus
from paceline_core.story import events, run_ids

ENDED = ("Succeeded", "Failed")
STATUS_SECONDS = 5.0  # A NetworkPolicy that drops the proxy's request shows only as a timeout.
UNREACHED = ("Timeout", "ServiceUnavailable", "InternalError", "Forbidden")  # Reasons to try a port-forward instead.


class ConditionAnswer(Answer):
    """One entry of `status.conditions`."""

    type: Clean
    status: Clean
    message: Clean = ""


class ResourceStatus(Answer):
    """The status of a DistributedTraining, as the operator writes it."""

    phase: Clean = "Pending"
    message: Clean = "the operator has not reconciled it yet"
    step: int | None = None
    step_origin: Clean | None = Field(default=None, alias="stepOrigin")
    progress: Clean | None = None
    loss: float | None = None
    conditions: tuple[ConditionAnswer, ...] = ()

    def __str__(self) -> str:
        loss = f"loss {self.loss:.4f}" if self.loss is not None else ""
        step = f"step {self.step}" if self.step is not None else ""
        step += " of its last attempt" if step and self.step_origin == StepOrigin.UNKNOWN else ""
        slow = next((c.message for c in self.conditions if c.type == "Straggling" and c.status == "True"), "")
        return ", ".join(text for text in (self.message, step, self.progress, loss, slow) if text)


def _goodput(status: Mapping[str, Any]) -> GoodputStatus | None:
    """Return the totals of the ledger in a status, or None if it has none that can be read."""
    ledger = events.ledger_of_status(status)
    return status_answer.displayable(ledger.goodput(status.get("attempt", 0) + 1)) if ledger else None


class ClusterTraining:
    """A training in a cluster, identified by name and namespace.

    Its pods are read through the API server's proxy. Where a NetworkPolicy or a missing permission prevents that, they
    are read through a port-forward, which is slower, but which network policies do not apply to.
    """

    period = 2.0
    page_port = METRICS_PORT  # That of each pod's first process, which is known once the resource has been read.

    def __init__(self, training: str, namespace: str, kubectl: Kubectl) -> None:
        self.kubectl = kubectl
        self.training = training
        self.namespace = namespace
        self._needs_forwarding = False

    @property
    def name(self) -> str:
        """Return the name as namespace/name."""
        return f"{self.namespace}/{self.training}"

    @property
    def trace_file(self) -> Path:
        """Return the default trace path, in the current directory."""
        return Path(f"{self.training}-trace.json")

    def snapshot(self) -> Snapshot:
        """Read the resource, and fetch the status from the control server."""
        body = self._get()
        return replace(self._snapshot(body), run_id=run_ids.short(body.get("metadata", {}).get("uid", "")))

    def _snapshot(self, body: dict[str, Any]) -> Snapshot:
        resource = self._resource(body)
        goodput = _goodput(body.get("status") or {})
        if resource.phase in ENDED:
            return Snapshot(resource.phase, str(resource), goodput=goodput, ended=True)
        pod = self._first_pod(body)
        try:
            status = status_answer.read(self._request(pod, 0, "status"), pod)
        except KubectlError as error:
            if error.reason == "Forbidden":
                raise SpecError([f"{self.name} is {resource.phase} ({resource}), but {error}"]) from None
            return Snapshot(resource.phase, f"{resource}; no worker table, because {error}", goodput=goodput)
        return Snapshot(resource.phase, resource.message, status, goodput)

    def has_ended(self) -> bool:
        """Return True if the training has succeeded or failed. Raises SpecError."""
        return self._resource(self._get()).phase in ENDED

    def first_pod(self) -> str:
        """Return the name of the control server's pod, which serves the status. Raises SpecError."""
        return self._first_pod(self._get())

    def processes(self, page: str = "trace") -> Sequence[PageSource]:
        """Return every process of the training, with its `trace`, `stacks` or `profile` page."""
        body = self._get()
        resource = self._resource(body)
        if resource.phase in ENDED:
            what = page.removesuffix("s") + "s"
            raise SpecError([f"{self.name}: has ended ({resource.phase}), so its {what} are no longer available"])
        spec = validation.training(body).spec
        key = self._profile_key(body["metadata"].get("uid", "")) if page == profiling.PAGE else ""
        processes = [
            PageSource(f"{role}-{ordinal}", self._page(spec, role, ordinal, page), key)
            for role, ordinal in replicas(spec)
        ]
        return with_ranks(spec, page, processes)

    def _profile_key(self, uid: str) -> str:
        """Return the key for profiles, or "" if the Secret is missing or forbidden. A worker that needs it says so."""
        name = signatures.secret_name(self.training, uid)
        try:
            data = self.kubectl.get(f"/api/v1/namespaces/{self.namespace}/secrets/{name}").get("data", {})
        except KubectlError as error:
            if error.reason in ("NotFound", "Forbidden"):
                return ""
            raise
        return signatures.profile_key(base64.b64decode(data.get(signatures.SECRET_ITEM, "")).decode(errors="replace"))

    def _page(self, spec: TrainingSpec, role: Role, ordinal: int, page: str) -> Callable[..., Any]:
        # The processes of a worker pod listen on consecutive ports, starting at `page_port`.
        pod, process = divmod(ordinal, spec.workers.processes if role is Role.WORKER else 1)
        return partial(self._request, f"{self.training}-{role}-{pod}", process, page)

    def _first_pod(self, body: Mapping[str, Any]) -> str:
        ring = is_ring(topology_of(body.get("spec") or {}))
        return f"{self.training}-{Role.COORDINATOR if ring else Role.SERVER}-0"

    def _get(self) -> dict[str, Any]:
        path = f"/apis/{API_VERSION}/namespaces/{self.namespace}/distributedtrainings/{self.training}"
        try:
            body = self.kubectl.get(path)
        except KubectlError as error:
            raise SpecError([self._trouble(error)]) from None
        if not isinstance(body, dict):
            raise SpecError([f"{path}: returned an invalid resource"])
        self.page_port = int(((body.get("spec") or {}).get("observability") or {}).get("metricsPort", METRICS_PORT))
        return body

    def _trouble(self, error: KubectlError) -> str:
        if error.reason == "Forbidden":
            return f"{self.name}: missing permission to get distributedtrainings.paceline.dev ({error})"
        if error.unknown_page:
            return f"{self.name}: the cluster has no CRD for {API_VERSION}: install Paceline's chart"
        if error.reason == "NotFound":
            return f"there is no training {self.training} in namespace {self.namespace}, and no run folder of that name"
        return f"{self.name}: {error}"

    def _resource(self, body: dict[str, Any]) -> ResourceStatus:
        try:
            return ResourceStatus.model_validate(body.get("status") or {})
        except ValidationError as error:
            raise SpecError([f"{self.name}: its status cannot be read: {error.errors()[0]['msg']}"]) from None

    def _request(self, pod: str, process: int, page: str, query: str = "") -> Any:
        port = self.page_port + process
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod}:{port}/proxy/{page}" + (f"?{query}" if query else "")
        try:
            if self._needs_forwarding:
                return self._forwarded(pod, port, page, query)
            return self.kubectl.get(path, STATUS_SECONDS if page == "status" else None)
        except KubectlError as error:
            if error.reason in UNREACHED and not self._needs_forwarding:
                with suppress(KubectlError):
                    answer = self._forwarded(pod, port, page, query)
                    self._needs_forwarding = True
                    return answer
            raise KubectlError(error.reason, self._pod_trouble(pod, error)) from None

    def _forwarded(self, pod: str, port: int, page: str, query: str) -> Any:
        with self.kubectl.forward(self.namespace, pod, port, 0) as forwarding:
            try:
                return local_process.get(f"http://127.0.0.1:{forwarding.port}/{page}", SECONDS, query)
            except local_process.NoAnswer as error:
                raise KubectlError("", str(error)) from None

    def _pod_trouble(self, pod: str, error: KubectlError) -> str:
        if error.reason == "Forbidden":
            return f"missing permission to get pods/proxy in namespace {self.namespace} ({error})"
        if error.reason == "NotFound" and not error.unknown_page:
            return f"the pod {pod} does not exist"
        if "timeout" in str(error).lower() or error.reason == "Timeout":
            return f"the API server cannot reach {pod} ({error}); if a network policy blocks it, allow pods/portforward"
        return f"{pod} does not answer ({error})"
