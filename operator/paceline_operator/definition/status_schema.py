"""The schema of a training's status, for the CRD."""

from typing import Any

from paceline_core import modes
from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.ledger import Stage
from paceline_core.modes import NOT_WAITING

Schema = dict[str, Any]
RANGES = "[0-9]{1,5}(-[0-9]{1,5})?(,[0-9]{1,5}(-[0-9]{1,5})?)*"


def status() -> Schema:
    """Return the schema of the status that the operator writes."""
    written = _object(
        "Written by the operator.",
        **_state(),
        **_figures(),
        goodput=_goodput(),
        checkpoint=_checkpoint(),
        record=_whole(
            "The training's record, if it has storage.",
            location=_of("string", "Its folder, as the pods name it."),
            logs=_of("boolean", "Whether it holds the output."),
        ),
        workload=_of("string", "Name of the Kueue Workload, if the training is queued or runs on Kueue's quota."),
        **_persisted_state(),
        **_cluster_trouble(),
    )
    # Helm and Flux take a resource without a status for ready, but wait for one whose generation is not observed.
    return written | {"default": {"observedGeneration": -1}}


def _state() -> dict[str, Schema]:
    condition = _whole(
        "One condition.",
        type=_of(
            "string",
            "Ready, Progressing, Straggling, Advice, Quarantined, CheckpointFailing (only with spec.checkpoint), "
            "GpuUnused, MemoryGrowing, Unhealthy and SidecarFailed (only while they apply), "
            "ResultsSaved (only with spec.results), RecordStored (only with a record), Suspended, "
            "Succeeded, Failed, Finished or Stalled (only once failed).",
        ),
        status=_of("string", "True, False or Unknown."),
        observedGeneration=_of("integer", "The metadata.generation that this condition is based on."),
        lastTransitionTime=_time("When the status last changed."),
        reason=_of("string", "Machine-readable reason for the condition's status."),
        message=_of("string", "Human-readable details about the condition."),
    )
    observability = _object(
        "How much is exported for Prometheus.",
        level=_of("string", "Detailed, Standard or Aggregated."),
        reason=_of("string", "Why this level was chosen."),
    )
    return {
        "observedGeneration": _of("integer", "The metadata.generation that this status is based on."),
        "phase": _of("string", "Pending, Running, Restarting, Suspended, Succeeded or Failed."),
        "reason": _of("string", "Machine-readable reason for the current phase."),
        "message": _of("string", "Human-readable details about the current phase."),
        "conditions": _list("Latest observations of the training's state.", condition, "type"),
        "strategy": _of("string", f"{modes.either()}."),
        "device": _of("string", "Device type of the workers: cpu or gpu."),
        "observability": observability,
    }


def _figures() -> dict[str, Schema]:
    finding = _object(
        "One cause of lost time.",
        cause=_of("string", f"One of {', '.join(FindingCause)}."),
        workers=_of("string", "The workers at fault, if particular ones are."),
        node=_of("string", "The node that all of them run on."),
        cost=_of("number", "This cause's part of the delay, as a share of the step time."),
        location=_object(
            "The line of code that takes the time, if one does.",
            file=_of("string", "Its file."),
            line=_of("integer", "Its number."),
            function=_of("string", "Its function."),
        ),
        evidence=_of("string", "What was measured."),
        advice=_of("string", "What to do."),
    )
    return {
        "workers": _count("The worker pods."),
        "servers": _count("The server pods, or the coordinator."),
        "ranks": _of("integer", "With launcher Command: the ranks that it has started, as far as they are measured."),
        "step": _of("integer", "Steps completed by every worker."),
        "totalSteps": _of("integer", "Total steps per worker, if the script reports it."),
        "progress": _of("string", "Percentage of steps completed."),
        "skippedUpdates": _of("integer", "Updates of this attempt that were skipped for non-finite gradients, if any."),
        "loss": _of("number", "Latest loss, averaged over all workers."),
        "reported": _map("Values that the script reported.", _of("number", "A value.")),
        "findings": _list("The most costly causes of lost time in recent steps, or finally in all steps.", finding),
        "slowestWorker": _of(
            "string", f"The worker that makes the others wait; in {NOT_WAITING}, the one that is slower than the rest."
        ),
        "lastStepTime": _time("When a step was last observed in this attempt."),
    }


def _goodput() -> Schema:
    by_reason = _of("number", "Seconds.")
    account = _whole(
        "Breakdown of the time since startTime, excluding suspensions.",
        productiveSeconds=_of("number", "Time spent on productive training."),
        lostSeconds=_map(
            "Time lost: pending, startup, restart, rework, checkpoint, straggler, absent, data, shutdown.", by_reason
        ),
        accountedTime=_time("The time up to which this breakdown is complete."),
        stage=_of("string", "The stage that later time is attributed to.", enum=[str(stage) for stage in Stage]),
        told=_map("Cumulative seconds that the training had reported for this attempt at that time.", by_reason),
        step=_of("integer", "Steps completed in this attempt at that time."),
        repeatedSteps=_of("integer", "Steps reached by earlier attempts. Time spent repeating them counts as rework."),
    )
    account["properties"] |= {
        "ratio": _of("number", "Productive fraction of the accounted time."),
        "summary": _of("string", "The same as a percentage."),
    }
    return account


def _checkpoint() -> Schema:
    return _object(
        "Checkpoint state last reported by the training. Set only with spec.checkpoint.",
        step=_of("integer", "Update count at the latest checkpoint."),
        time=_time("When the latest checkpoint was saved."),
        updatesSince=_of("integer", "Updates since the latest checkpoint, which a restart would repeat."),
        failedSaves=_of("integer", "Checkpoints of this attempt that could not be saved."),
        resumedFrom=_of("integer", "Step of the checkpoint that this attempt resumed from."),
        transfer=_of("string", "Bytes and time left of a long save or restore in progress."),
    )


def _persisted_state() -> dict[str, Schema]:
    failure = _whole(
        "One failure.",
        scope=_of("string", "What is restarted because of the failure: `training`, or one replica."),
        replica=_of("string", "The replica that failed."),
        uid=_of("string", "Its pod."),
        attempt=_of("integer", "The attempt in which it failed."),
        reason=_of("string", "Machine-readable reason for the failure."),
        message=_of("string", "Human-readable details about the failure."),
        time=_time("When the failure was detected."),
        counted=_of("boolean", "Whether it counts against runPolicy.backoffLimit."),
    )
    failure["properties"]["node"] = _of("string", "The node of its pod, if it had one.")
    delay = _whole(
        "One restart backoff.",
        scope=_of(
            "string",
            "`training`, or the replicas with the same backoff, such as worker-3 or worker-3-7,9.",
            pattern=f"^(training|[a-z]+-{RANGES})$",
        ),
        count=_of("integer", "Number of consecutive failures."),
        until=_time("When the backoff ends."),
        incarnation=_of("integer", "Highest incarnation among the failed pods."),
    )
    by_kind = _map("By kind of failure.", _of("integer", "Number of restarts."))
    return {
        "startTime": _time("When the pods were first created, or recreated after a suspension."),
        "attemptTime": _time("When this attempt started."),
        "completionTime": _time("When the training finished."),
        "attempt": _of("integer", "Number of times that the whole training has restarted."),
        "inPlaceRestarts": _of("integer", "Number of those restarts that kept pods and restarted their processes."),
        "attemptWorkers": _of("integer", "Number of worker pods that this attempt started with."),
        "attemptTemplates": _whole(
            "The pod templates that this attempt started with.",
            digest=_of("string", "Their digest."),
            processes=_of("integer", "Number of workers in each pod."),
        ),
        "scalings": _of("integer", "Number of restarts caused by a change in the worker count."),
        "trained": _of("boolean", "Whether all workers of an earlier attempt had joined."),
        "injection": _object(
            "The copy of Paceline in the pods, if they have one. It stays the same when the operator is upgraded.",
            image=_of("string", "The runtime image that it comes from."),
            imagePullPolicy=_of("string", "That image's pull policy."),
            imagePullSecrets=_list("That image's pull secrets.", _of("string", "A Secret's name.")),
            python=_of("string", "The Python that runs the copy: the copy's own, or the image's python or python3."),
            optional=_of("boolean", "Whether pods that cannot start with the copy try their image's own Paceline."),
        )
        | {"required": ["image", "imagePullPolicy", "imagePullSecrets", "python"]},
        "formed": _of("boolean", "Whether all pods of this attempt have been created."),
        "joined": _of("boolean", "Whether all workers of this attempt have joined."),
        "endedWorkers": _of(
            "string",
            "Workers of this attempt whose scripts have succeeded, for example 0-3,7.",
            pattern=f"^({RANGES})?$",
        ),
        "endedTime": _time("When the last of those scripts finished."),
        "endedServers": _object(
            "The servers, or the coordinator, that have succeeded in this attempt, until the training finishes.",
            ordinals=_of("string", "Their ordinals, for example 0-1.", pattern=f"^({RANGES})?$"),
            time=_time("When the last of them ended."),
            terminationMessage=_of("string", "The first one's final summary, kept in case its pod is removed."),
        ),
        "restarts": _of("integer", "Failures that count against runPolicy.backoffLimit."),
        "restartsByReason": _map(
            "Restarts caused by failures, by role (worker or server) and kind of failure.", by_kind
        ),
        "failures": _list("The ten most recent failures.", failure),
        "repetition": _whole(
            "The latest error of the script, for runPolicy.noProgressSeconds.",
            error=_of("string", "Its exception or exit code, and its line."),
            step=_of("integer", "The step after which it occurred."),
            since=_time("When it first occurred after that step."),
            count=_of("integer", "Number of times that it has occurred since."),
        ),
        "delays": _list("Current and past restart backoffs after consecutive failures.", delay, "scope"),
    }


def _cluster_trouble() -> dict[str, Schema]:
    node = _whole(
        "One node.",
        name=_of("string", "The node's name."),
        strikes=_of("integer", "Pods that failed or stalled on it. A quarantine or a lasting straggler counts twice."),
        avoided=_of("boolean", "Whether new pods avoid it."),
        uid=_of("string", "The pod of the latest strike, and its attempt after the first."),
        message=_of("string", "What happened to that pod."),
    )
    node["properties"]["excludedUntil"] = _time("Until this time, new pods may not use it, because it was given up.")
    node["properties"]["broken"] = _of("boolean", "Whether new workers may not use it, because of its hardware.")
    node["properties"]["sighting"] = _whole(
        "Its latest error that is held against it only if it recurs there.",
        symptom=_of("string", "The kind of error."),
        replica=_of("string", "The worker that had it."),
        step=_of("integer", "The step after which it occurred, or 0."),
    )
    return {
        "startRetry": _of("string", "Set while pods that timed out waiting for a slow one are being deleted."),
        "slowStarts": _of("integer", "Number of times that pods timed out waiting for one that its node was starting."),
        "nodes": _list("Nodes on which pods had trouble: the avoided ones, and up to eight others.", node),
        "slowPod": _whole(
            "The current straggler.", uid=_of("string", "Its pod."), since=_time("When it was first reported.")
        ),
    }


def _count(description: str) -> Schema:
    return _object(
        description,
        desired=_of("integer", "Desired number of pods."),
        ready=_of("integer", "Number of pods that are running and ready."),
        succeeded=_of("integer", "Number of pods that have succeeded."),
        failed=_of("integer", "Number of pods that have failed."),
        summary=_of("string", "Ready or succeeded pods, out of the desired number."),
    )


def _time(description: str) -> Schema:
    return _of("string", description, format="date-time")


def _object(description: str, **properties: Schema) -> Schema:
    return {"type": "object", "description": description, "properties": properties}


def _whole(description: str, **properties: Schema) -> Schema:
    """Return an object schema with all properties required: users can edit a status, and the operator reads it back."""
    return {**_object(description, **properties), "required": [*properties]}


def _of(kind: str, description: str, **more: Any) -> Schema:
    return {"type": kind, "description": description, **more}


def _map(description: str, value: Schema) -> Schema:
    return {"type": "object", "description": description, "additionalProperties": value}


def _list(description: str, item: Schema, *keys: str) -> Schema:
    out = {"type": "array", "description": description, "items": item}
    if not keys:
        return out
    kind = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": list(keys)}
    return {**out, **kind}
