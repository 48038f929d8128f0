"""Build a training's Service, Secret and NetworkPolicy. Pure."""

from collections.abc import Mapping, Sequence

from paceline_core.lifecycle import signatures
from paceline_core.manifest.cluster_rules import LINK_PORT, WIRE_PORT
from paceline_core.spec import Transport
from paceline_operator.objects import credentials, labels
from paceline_operator.objects.pods import Object, Subject

# Istio's ambient mode tunnels all traffic through this port, and sends the kubelet's probes from this address.
AMBIENT_PORT = 15008
AMBIENT_PROBES = {"ipBlock": {"cidr": "169.254.7.127/32"}}


def service(subject: Subject) -> Object:
    """Return the headless Service that gives each pod a DNS name."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {**subject.metadata, "name": subject.name},
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,  # Servers must be resolvable before all of them are ready.
            "selector": {labels.TRAINING: subject.name},
            "ports": [
                _service_port("wire", WIRE_PORT),
                _service_port("metrics", subject.spec.observability.metrics_port),
            ],
        },
    }


def _service_port(name: str, port: int) -> Object:
    """Return a port with its defaults filled in, as the API server stores it."""
    return {"name": name, "protocol": "TCP", "port": port, "targetPort": port}


def secret(subject: Subject, issued: Mapping[str, Mapping[str, bytes]]) -> Object:
    """Return the Secret with all certificates, of which each pod mounts its own. It stays mutable for renewals."""
    annotations = {labels.SCALINGS: str(subject.scalings)}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {
            **subject.metadata,
            "name": signatures.secret_name(subject.name, subject.uid),
            "annotations": annotations,
        },
        "type": "Opaque",
        "data": credentials.secret_data(issued),
    }


def network_policy(subject: Subject, operator_namespace: str, metrics_from: Sequence[Object]) -> Object:
    """Return a NetworkPolicy that admits the training's own pods, the operator, and `metrics_from` for metrics.

    Istio's tunnel reaches every port, so it is not open to `metrics_from`.
    """
    own = {"podSelector": {"matchLabels": {labels.TRAINING: subject.name}}}
    operator = {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": operator_namespace}},
        "podSelector": {"matchLabels": labels.OPERATOR},
    }
    first = subject.spec.observability.metrics_port
    last = first + subject.spec.workers.processes - 1
    ports = [{"protocol": "TCP", "port": first} | ({"endPort": last} if last > first else {})]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {**subject.metadata, "name": subject.name},
        "spec": {
            "podSelector": {"matchLabels": {labels.TRAINING: subject.name}},
            "policyTypes": ["Ingress"],
            "ingress": [
                {"from": [own, AMBIENT_PROBES]},
                {"from": [operator, *metrics_from], "ports": ports},
                {
                    "from": [operator],
                    "ports": [{"protocol": "TCP", "port": port} for port in (LINK_PORT, AMBIENT_PORT)],
                },
                *_from_nodes(subject),
            ],
        },
    }


def _from_nodes(subject: Subject) -> list[Object]:
    """Return the rule for workers on the host's network, which have a node's address and match no pod selector.

    It opens the servers' port to every address, so it is added only where that port requires a certificate.
    """
    is_on_host = subject.raw["workers"]["template"]["spec"].get("hostNetwork")
    is_authenticated = subject.spec.security.transport is Transport.TLS
    return [{"ports": [{"protocol": "TCP", "port": WIRE_PORT}]}] if is_on_host and is_authenticated else []
