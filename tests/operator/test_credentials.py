"""A training's certificates, and the processes that each one identifies."""

import base64
from typing import Any

import pytest
from cryptography import x509

import paceline_credentials
from paceline_core.lifecycle.launch import Role
from paceline_operator.objects import credentials, owned, pods
from tests.operator.builders import a_spec, a_subject

MIB = 1 << 20


def with_workers(replicas: int, processes: int = 1) -> pods.Subject:
    raw: dict[str, Any] = a_spec()
    raw["workers"] |= {"replicas": replicas, "processesPerReplica": processes}
    return a_subject(raw)


def issued(subject: pods.Subject) -> dict[str, dict[str, bytes]]:
    spec = subject.spec
    return paceline_credentials.issue("digits", credentials.servers(spec), credentials.workers(spec))


def named(files: dict[str, bytes]) -> list[str]:
    extensions = x509.load_pem_x509_certificate(files["cert.pem"]).extensions
    return extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)


@pytest.mark.parametrize(("replicas", "processes"), [(1, 1), (3, 1), (2, 4), (2500, 1), (1001, 8)])
def test_pod_certificate_covers_the_pods_ranks(replicas: int, processes: int) -> None:
    subject = with_workers(replicas, processes)
    certificates = issued(subject)
    for pod in {0, 1, replicas // 2, replicas - 1} - {replicas}:
        certificate = named(certificates[credentials.name_of(subject.spec, Role.WORKER, pod)])
        for rank in range(pod * processes, (pod + 1) * processes):
            assert paceline_credentials.names(certificate, "worker", rank)
        assert not paceline_credentials.names(certificate, "ps", pod)
        assert not paceline_credentials.names(certificate, "worker", replicas * processes)
        if replicas <= credentials.MAX_CERTIFICATES:
            own = range(pod * processes, (pod + 1) * processes)
            others = [r for r in range(replicas * processes) if r not in own]
            assert not any(paceline_credentials.names(certificate, "worker", other) for other in others)


def test_certificates_of_10000_pods_fit_in_a_secret() -> None:
    subject = with_workers(10_000, 8)
    data = owned.secret(subject, issued(subject))["data"]
    assert sum(len(base64.b64decode(text)) for text in data.values()) < MIB
    for pod in (0, 4321, 9999):
        assert {item["key"] for item in credentials.items(subject.spec, Role.WORKER, pod)} <= data.keys()


@pytest.mark.parametrize(
    "name",
    ["worker-3", "worker-x.paceline", "worker-2-4.paceline.example", "xworker-3.paceline", "worker-4-2.paceline"],
)
def test_malformed_dns_name_matches_no_worker(name: str) -> None:
    assert not paceline_credentials.names([name], "worker", 3)


def test_dns_name_matches_a_rank_or_a_range() -> None:
    assert paceline_credentials.names(["worker-2-4.paceline"], "worker", 3)
    assert paceline_credentials.names(["ps-1.paceline"], "ps", 1)
    assert not paceline_credentials.names(["ps-1.paceline"], "ps", 11)
