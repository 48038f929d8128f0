"""Put trainings into a Kueue queue, and read their Workloads."""

from tests.cluster.conftest import API
from tests.support.schedulers import KUEUE

QUEUE = "kueue.x-k8s.io/queue-name"
PRIORITY = "kueue.x-k8s.io/priority-class"
NODE = {"kubernetes.io/hostname": "node0"}
TOLERATION = {"key": "reserved", "operator": "Exists", "effect": "NoSchedule"}


def queued(manifest, **labels):
    manifest["metadata"]["labels"] = {QUEUE: "default", **labels}
    return manifest


def workloads(team):
    return API.get(f"/apis/{KUEUE}/namespaces/{team.namespace}/workloads")["items"]


def holds(team, condition):
    """Return the reason of a condition that is true of the team's only Workload, or None."""
    conditions = [each for workload in workloads(team) for each in workload.get("status", {}).get("conditions", ())]
    return next((each["reason"] for each in conditions if (each["type"], each["status"]) == (condition, "True")), None)
