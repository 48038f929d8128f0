"""Compares the operator's requests in the test cluster's audit log with its RBAC rights."""

import json
from pathlib import Path
from typing import Any

from tests.cluster.conftest import HOME
from tests.support.charts_chart import of_kind

NEVER = "9999"  # sorts after every timestamp
Object = dict[str, Any]
Right = tuple[str, str, str]  # group, resource with subresource, verb


def asked(account: str, objects: list[Object]) -> tuple[set[Right], list[str]]:
    """An operator account's requests, and those that were forbidden while these objects granted its rights."""
    used: set[Right] = set()
    forbidden = []
    *lines, _unfinished = Path(HOME / "state/log/audit.log").read_text().split("\n")
    events = [json.loads(line) for line in lines]
    without = times_without_rights(events, objects)
    for event in events:
        reference = event.get("objectRef")
        if event["user"]["username"] != account or reference is None:
            continue
        resource = "/".join(filter(None, (reference["resource"], reference.get("subresource"))))
        used.add((reference.get("apiGroup", ""), resource, event["verb"]))
        answer = event["responseStatus"]
        deprived = any(lost <= event["stageTimestamp"] <= granted_again for lost, granted_again in without)
        message = answer.get("message", event["requestURI"])  # The log lacks it for some requests.
        if answer.get("code") == 403 and "PodSecurity" not in message and not deprived:
            forbidden.append(message)
    return used, forbidden


def times_without_rights(events: list[Object], objects: list[Object]) -> list[tuple[str, str]]:
    """From when to when the chart was uninstalled: an operator that is about to end may still ask for something then."""
    times = []
    for binding in of_kind(objects, "ClusterRoleBinding") + of_kind(objects, "RoleBinding"):
        metadata = binding["metadata"]
        which = binding["kind"].lower() + "s", metadata.get("namespace"), metadata["name"]
        at = [e for e in events if about(e) == which]
        created = [e["stageTimestamp"] for e in at if e["verb"] != "delete"]
        lost = [e["requestReceivedTimestamp"] for e in at if e["verb"] == "delete"]
        times += [(time, min((m for m in created if m > time), default=NEVER)) for time in lost]
    return times


def about(event: Object) -> tuple[str | None, ...]:
    reference = event.get("objectRef", {})
    return tuple(reference.get(part) for part in ("resource", "namespace", "name"))


def granted(objects: list[Object]) -> set[Right]:
    roles = [r for r in of_kind(objects, "ClusterRole") + of_kind(objects, "Role") if "helm.sh/hook" not in str(r)]
    roles = [role for role in roles if "aggregate-to-" not in str(role["metadata"])]  # Those are for users.
    rules = [rule for role in roles for rule in role["rules"]]
    return {(g, r, v) for rule in rules for g in rule["apiGroups"] for r in rule["resources"] for v in rule["verbs"]}
