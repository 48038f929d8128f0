"""Choose where a training's record is stored, and tell its pods. Pure."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from paceline_core.lifecycle.launch import Role, servers_of
from paceline_core.manifest import record_policy, role_templates
from paceline_core.manifest.checkpoint_policy import PLACE
from paceline_core.manifest.record_policy import RecordPolicy, RecordSettings
from paceline_core.manifest.server_pod import Raw
from paceline_core.reporting import status_fields
from paceline_core.spec import TrainingSpec


@dataclass(frozen=True)
class RecordDefaults:
    """The administrator's defaults. Each namespace has a subfolder of `to`."""

    to: str = ""
    logs: bool = True


@dataclass(frozen=True)
class ChosenRecord:
    """The part of a `RecordPlan` that the status keeps."""

    location: Annotated[str, "Its folder, as the pods name it."]
    logs: Annotated[bool, "Whether it holds the output."]


@dataclass(frozen=True)
class RecordPlan:
    """The record of one training. `unmounted` says, for each role that cannot reach its folder, why not."""

    settings: RecordSettings
    unmounted: Mapping[Role, str]

    def of_role(self, role: Role) -> RecordSettings:
        """Return the settings of a role's pods, without a location if they store nothing."""
        return RecordSettings() if role in self.unmounted else self.settings

    def to_status(self) -> dict[str, Any]:
        """Serialize the plan for the status."""
        return status_fields.write(ChosenRecord(self.settings.location, self.settings.logs))


def plan(training: Mapping[str, Any], spec: TrainingSpec, raw: Raw, defaults: RecordDefaults) -> RecordPlan | None:
    """Return the plan for a training's record, or None if it has no storage.

    The status keeps the first choice, so that a change of the defaults does not split the record of a running training.
    """
    metadata = training["metadata"]
    own = spec.record or RecordPolicy()
    chosen = training.get("status", {}).get("record", {})
    stored_at = own.folder or next((each.to for each in (spec.results, spec.checkpoint) if each and each.to), None)
    to = stored_at or (defaults.to and f"{defaults.to.rstrip('/')}/{metadata['namespace']}")
    location = record_policy.location(to, metadata["name"], metadata["uid"]) if to else ""
    if not stored_at and re.match(PLACE, chosen.get("location", "")):
        location = chosen["location"]
    if not location:
        return None
    # The coordinator of a command passes its measurements to the workers, and needs no storage.
    roles = [Role.WORKER, *([] if spec.runs_command else [servers_of(spec)[0][0]])]
    unmounted = {role: why for role in roles if (why := role_templates.mount_problem(spec, raw, role, location))}
    if len(unmounted) == len(roles):
        return None
    logs = chosen.get("logs", defaults.logs) if own.logs is None else own.logs
    return RecordPlan(RecordSettings(location=location, logs=logs, log_limit_mib=own.log_limit_mib), unmounted)
