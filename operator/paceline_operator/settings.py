"""The operator's settings, read from environment variables that the Helm chart sets."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from paceline_core.lifecycle.injection import Injection
from paceline_core.manifest.checkpoint_policy import PLACE
from paceline_operator.inputs.node_marks import MarkRules
from paceline_operator.inputs.observed import DecisionSettings
from paceline_operator.objects.records import RecordDefaults
from paceline_operator.observability import logs

PREFIX = "PACELINE_OPERATOR_"


@dataclass(frozen=True)
class OperatorConfig:
    """The settings of one operator process. The defaults suit an operator started by hand."""

    watch: str | None = None  # The only namespace to manage, or None for all.
    namespace: str = "default"  # The operator's own namespace.
    identity: str = "paceline-operator"  # Identifies this process among the operator's replicas.
    lease: str = "paceline-operator"
    leader_election: bool = False
    web: str = "127.0.0.1:8080"  # Serves /healthz and /metrics. Use :8080 for all addresses.
    log_format: str = "text"
    poll_seconds: float = 5.0  # Interval between polls of a training's progress.
    resync_seconds: float = 60.0  # Interval between full resyncs, in case a watch missed something.
    decisions: DecisionSettings = field(default_factory=DecisionSettings)
    metrics_from: tuple[dict[str, Any], ...] = ()  # NetworkPolicyPeers that may reach the metrics.
    node_marks: MarkRules | None = None  # Without them, Nodes are not read.
    record: RecordDefaults = field(default_factory=RecordDefaults)


def read(environment: Mapping[str, str]) -> OperatorConfig:
    """Read the settings from PACELINE_OPERATOR_* variables. Raises ValueError, naming the invalid variable."""
    values = {k.removeprefix(PREFIX): v for k, v in environment.items() if k.startswith(PREFIX)}
    default = OperatorConfig()

    def number(name: str, fallback: float) -> float:
        try:
            return float(values.get(name, fallback))
        except ValueError:
            raise ValueError(f"{PREFIX}{name} is {values[name]!r}, and must be a number of seconds") from None

    try:
        metrics_from = tuple(json.loads(values.get("METRICS_FROM", "[]")))
    except (ValueError, TypeError):
        raise ValueError(f"{PREFIX}METRICS_FROM must be a JSON list of NetworkPolicyPeers") from None
    log_format = values.get("LOG_FORMAT", default.log_format)
    if log_format not in logs.FORMATS:
        raise ValueError(f"{PREFIX}LOG_FORMAT is {log_format!r}, and must be {' or '.join(logs.FORMATS)}")
    return OperatorConfig(
        watch=values.get("WATCH") or None,
        namespace=values.get("NAMESPACE", default.namespace),
        identity=values.get("IDENTITY", default.identity),
        lease=values.get("LEASE", default.lease),
        leader_election=values.get("LEADER_ELECTION", "") == "true",
        web=values.get("WEB", default.web),
        log_format=log_format,
        poll_seconds=number("POLL_SECONDS", default.poll_seconds),
        resync_seconds=number("RESYNC_SECONDS", default.resync_seconds),
        decisions=DecisionSettings(
            force_delete_seconds=number("FORCE_DELETE_SECONDS", default.decisions.force_delete_seconds),
            runtime=_runtime(values),
            allows_root=values.get("REFUSE_ROOT_IMAGES", "") != "true",
        ),
        metrics_from=metrics_from,
        node_marks=_node_marks(values),
        record=_record(values),
    )


def _record(values: Mapping[str, str]) -> RecordDefaults:
    to = values.get("RECORD_TO", "")
    if to and not re.match(PLACE, to):
        raise ValueError(
            f"{PREFIX}RECORD_TO is {to!r}, and must be an absolute path or a URL such as s3://BUCKET/PREFIX"
        )
    return RecordDefaults(to, logs=values.get("RECORD_LOGS") != "false")


def _node_marks(values: Mapping[str, str]) -> MarkRules | None:
    try:
        return MarkRules.from_json(json.loads(values["NODE_HEALTH"])) if values.get("NODE_HEALTH") else None
    except (ValueError, TypeError, AttributeError):
        raise ValueError(f"{PREFIX}NODE_HEALTH must be JSON with the lists badIfTrue, badIfFalse and taints") from None


def _runtime(values: Mapping[str, str]) -> Injection | None:
    if not values.get("RUNTIME_IMAGE"):
        return None
    secrets = tuple(filter(None, values.get("RUNTIME_PULL_SECRETS", "").split(",")))
    return Injection(values["RUNTIME_IMAGE"], values.get("RUNTIME_PULL_POLICY") or Injection.pull_policy, secrets)
