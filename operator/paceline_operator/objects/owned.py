"""What a training owns beside its pods: Service, Secret and NetworkPolicy. Pure."""

from collections.abc import Mapping, Sequence

from paceline_operator.objects import credentials, labels
from paceline_operator.objects.pods import METRICS_PORT, WIRE_PORT, Object, Subject


def service(it: Subject) -> Object:
    """The headless Service that gives each pod a name."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {**it.metadata, "name": it.name},
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,  # servers are found before all of them are ready
            "selector": {labels.TRAINING: it.name},
            "ports": [_service_port("wire", WIRE_PORT), _service_port("metrics", METRICS_PORT)],
        },
    }


def _service_port(name: str, port: int) -> Object:
    """Written out as the API server keeps it."""
    return {"name": name, "protocol": "TCP", "port": port, "targetPort": port}


def secret(it: Subject, issued: Mapping[str, Mapping[str, bytes]]) -> Object:
    """The Secret of all certificates; each pod mounts its own. It is not immutable, because they are renewed in it."""
    annotations = {labels.SCALINGS: str(it.scalings)}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {**it.metadata, "name": labels.secret_name(it.name, it.uid), "annotations": annotations},
        "type": "Opaque",
        "data": credentials.secret_data(issued),
    }


def network_policy(it: Subject, operator_namespace: str, metrics_from: Sequence[Object]) -> Object:
    """Only the training's own pods reach one another; the operator and the named peers reach the metrics."""
    own = {"podSelector": {"matchLabels": {labels.TRAINING: it.name}}}
    operator = {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": operator_namespace}},
        "podSelector": {"matchLabels": labels.OPERATOR},
    }
    last = METRICS_PORT + it.spec.workers.processes - 1
    ports = [{"protocol": "TCP", "port": METRICS_PORT} | ({"endPort": last} if last > METRICS_PORT else {})]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {**it.metadata, "name": it.name},
        "spec": {
            "podSelector": {"matchLabels": {labels.TRAINING: it.name}},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [own]}, {"from": [operator, *metrics_from], "ports": ports}],
        },
    }
