"""The schedule and steps of certificate rotation, and the Secret's contents after each step."""

import base64
import time

import pytest
from cryptography import x509
from kubernetes.aio import client

from paceline_core.lifecycle import signatures
from paceline_credentials.rotation import RotationStep, Trusted, Validity, next_step
from paceline_operator.kubernetes_api.certificate_rotation import CertificateRotation
from paceline_operator.objects import credentials, pods
from paceline_operator.objects.pods import Subject
from tests.operator.api import Api, Object, Operator, run, running
from tests.operator.builders import a_spec, a_subject

DAY = 86400.0
LIFE = 90 * DAY
OLD, NEW = Validity(0, LIFE), Validity(60 * DAY, 150 * DAY)
OLD_ALONE, ANNOUNCED, RENEWED = Trusted((OLD,), 0), Trusted((OLD, NEW), 0), Trusted((OLD, NEW), 1)
SPREAD = 600.0


@pytest.mark.parametrize(
    ("trusted", "day", "may_sign", "step", "until"),
    [
        (OLD_ALONE, 0, False, RotationStep.WAIT, 60),
        (OLD_ALONE, 59.9, False, RotationStep.WAIT, 60),
        (OLD_ALONE, 60, False, RotationStep.ANNOUNCE, 60),
        (ANNOUNCED, 60, True, RotationStep.WAIT, 60 + SPREAD / DAY),
        (ANNOUNCED, 60 + SPREAD / DAY, True, RotationStep.RENEW, 60 + SPREAD / DAY),
        (ANNOUNCED, 60, False, RotationStep.ANNOUNCE, 60),  # another operator held its key
        (RENEWED, 60.1, True, RotationStep.WAIT, 90),
        (RENEWED, 60.1, False, RotationStep.WAIT, 90),
        (RENEWED, 90, False, RotationStep.FORGET, 90),
        (Trusted((NEW,), 0), 90, False, RotationStep.WAIT, 120),
        (OLD_ALONE, 90, False, RotationStep.RENEW, 90),  # nobody looked after it for a month
        (ANNOUNCED, 91, True, RotationStep.RENEW, 91),
        (ANNOUNCED, 91, False, RotationStep.RENEW, 91),
        (RENEWED, 130, False, RotationStep.ANNOUNCE, 130),
        (RENEWED, 151, False, RotationStep.RENEW, 151),
    ],
)
def test_next_rotation_step_and_its_due_time(
    trusted: Trusted, day: float, may_sign: bool, step: RotationStep, until: float
) -> None:
    next_action, at = next_step(trusted, day * DAY, SPREAD, may_sign)
    assert next_action is step
    assert at == pytest.approx(max(until, 0) * DAY)


@pytest.mark.parametrize(("seconds", "spread"), [(900, 120), (3600, 300), (LIFE, 600)])
def test_propagation_delay_fits_in_certificate_lifetime(seconds: float, spread: float) -> None:
    spec = a_subject({**a_spec(), "security": {"certificateSeconds": seconds}}).spec
    assert credentials.spread(spec) == pytest.approx(spread)
    assert seconds * 2 / 3 + 2 * credentials.spread(spec) <= seconds


@pytest.mark.parametrize(
    ("security", "wrong"),
    [({}, 0), ({"certificateSeconds": 899}, 1), ({"transport": "Insecure", "certificateSeconds": 30}, 0)],
)
def test_short_certificate_lifetime_is_rejected(security: Object, wrong: int) -> None:
    problems = pods.problems(a_subject({**a_spec(), "security": security}))
    assert len(problems) == wrong
    assert all(
        problem == "spec.security.certificateSeconds: is 899, but must be at least 900 in a cluster"
        for problem in problems
    )


class Scene:
    """A running training whose certificate rotation runs at times that the test chooses."""

    def __init__(self, api: Api, api_client: client.ApiClient) -> None:
        self.api, self.began = api, time.time()
        self.training = api.create()
        self.subject = Subject.of(self.training)
        self.cluster = Operator(api_client).cluster
        self.prepare_restart()

    def prepare_restart(self) -> None:
        """Simulate an operator restart."""
        self.rotation = CertificateRotation(self.cluster)

    @property
    def secret(self) -> Object:
        return self.api.others["secrets"][signatures.secret_name("digits", self.subject.uid)]

    @property
    def authorities(self) -> list[x509.Certificate]:
        return x509.load_pem_x509_certificates(credentials.public(self.subject.spec, self.secret)[0])

    def signer(self, name: str) -> int:
        """Return the index of the CA that signed a replica's certificate."""
        certificate = x509.load_pem_x509_certificate(base64.b64decode(self.secret["data"][f"{name}.cert.pem"]))
        names = [ca.subject for ca in self.authorities]
        assert len(set(names)) == len(names), "issuers are found by their names"
        certificate.verify_directly_issued_by(self.authorities[names.index(certificate.issuer)])
        return names.index(certificate.issuer)

    async def at(self, day: float) -> tuple[int, int]:
        """Run the rotation on this day, and return the number of CAs and the index of the signing CA."""
        before = dict(self.secret["data"])
        await self.rotation.update(self.training, self.subject, self.began + day * DAY)
        signers = {self.signer(name) for name in ("ps-0", "worker-0", "worker-1")}
        assert self.secret["data"].keys() == before.keys(), "and no key of an authority"
        return len(self.authorities), signers.pop() if len(signers) == 1 else -1

    def event_reasons(self) -> list[str]:
        return [reason for _, reason, _ in self.api.events if "Certificates" in reason]


def test_certificates_rotate_over_300_days() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        scene = Scene(api, api_client)
        await running(api, Operator(api_client))
        days = [0, 30, 59, 60.1, 60.1001, 60.2, 61, 90.2, 120.05, 120.2, 200, 200.1, 200.2, 300, 300.1]
        seen = [await scene.at(day) for day in days]
        assert seen == [
            (1, 0),
            (1, 0),
            (1, 0),
            (2, 0),
            (2, 0),
            (2, 1),
            (2, 1),
            (1, 0),
            (1, 0),
            (2, 0),
            (1, 0),
            (2, 0),
            (2, 1),
            (1, 0),
            (1, 0),
        ]
        assert scene.authorities[0].not_valid_after_utc.timestamp() > scene.began + 300 * DAY
        assert len(scene.secret["metadata"]["ownerReferences"]) == 1
        assert set(scene.event_reasons()) == {"CertificatesRenewed"}

    run(test)


def test_operator_restart_mid_rotation_announces_new_ca() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        scene = Scene(api, api_client)
        await running(api, Operator(api_client))
        first = scene.authorities[0]
        assert await scene.at(60.1) == (2, 0)
        announced = scene.authorities[1]
        scene.prepare_restart()
        assert await scene.at(60.2) == (2, 0)
        assert scene.authorities[0] == first
        assert scene.authorities[1] != announced
        assert await scene.at(60.3) == (2, 1)

    run(test)


def test_failed_secret_update_is_retried_and_warns_once() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        scene = Scene(api, api_client)
        await running(api, Operator(api_client))
        assert await scene.at(60.1) == (2, 0)
        api.broken = True
        assert await scene.at(60.2) == (2, 0)
        api.broken = False
        assert await scene.at(60.2) == (2, 0), "not before it is time to try again"
        assert await scene.at(60.3) == (2, 1)
        scene.secret["metadata"]["ownerReferences"] = []
        for day in (125, 126, 127):
            assert await scene.at(day) == (2, 1)
        (message,) = (m for _, reason, m in api.events if reason == "CertificatesNotRenewed")
        assert "is missing or has another owner" in message
        assert not any(key in str(api.events) for name, key in scene.secret["data"].items() if "key" in name)

    run(test)


def test_rotation_leaves_unowned_secret_unchanged() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        scene = Scene(api, api_client)
        await running(api, Operator(api_client))
        scene.secret["metadata"]["ownerReferences"] = []
        before = dict(scene.secret["data"])
        await scene.at(61)
        assert scene.secret["data"] == before
        assert scene.event_reasons() == ["CertificatesNotRenewed"]

    run(test)


@pytest.mark.usefixtures("delayed")
@pytest.mark.parametrize("restarts_operator", [True, False])  # the operator does
def test_certificates_are_renewed_after_long_suspension(
    restarts_operator: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        scene, operator = Scene(api, api_client), Operator(api_client)
        await running(api, operator)
        api.change("runPolicy.suspend", True)
        await operator.reconcile()
        assert not api.pods
        api.change("runPolicy.suspend", False)
        clock = time.time
        monkeypatch.setattr(time, "time", lambda: clock() + 100 * DAY)
        operator = Operator(api_client) if restarts_operator else operator
        api.calls.clear()
        await operator.reconcile()
        assert len(api.pods) == 3
        written = [kind for method, kind in api.calls if (method, kind) in (("PUT", "secrets"), ("POST", "pods"))]
        assert written == ["secrets", "pods", "pods", "pods"]
        assert scene.authorities[-1].not_valid_after_utc.timestamp() > time.time()
        assert scene.signer("worker-0") == len(scene.authorities) - 1
        assert scene.event_reasons() == ["CertificatesRenewed"]

    run(test)


def test_failure_to_recreate_deleted_secret_emits_event() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        scene = Scene(api, api_client)
        await running(api, Operator(api_client))
        await scene.at(0)
        api.others["secrets"].clear()
        api.refusals["secrets"] = (403, "Forbidden", "exceeded quota: secrets")
        await scene.rotation.update(scene.training, scene.subject, scene.began + 61 * DAY)
        assert scene.event_reasons() == ["CertificatesNotRenewed"]

    run(test)


def test_secret_is_not_accessed_until_rotation_is_due() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create()
        operator = Operator(api_client)
        await running(api, operator)
        api.calls.clear()
        await operator.reconcile(5)
        assert [c for c in api.calls if c[1] == "secrets"] == []

    run(test)
