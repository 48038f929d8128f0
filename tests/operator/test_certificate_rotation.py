"""When the certificates of a training are renewed, in which steps, and what is in the Secret after each."""

import base64
import time

import pytest
from cryptography import x509
from kubernetes.aio import client

from paceline_credentials.rotation import Period, RotationStep, Trusted, next_step
from paceline_operator.kubernetes_api.certificate_rotation import CertificateRotation
from paceline_operator.objects import credentials, labels, pods
from paceline_operator.objects.pods import Subject
from tests.operator.api import Api, Object, Operator, run, running
from tests.operator.builders import a_spec, a_subject

DAY = 86400.0
LIFE = 90 * DAY
OLD, NEW = Period(0, LIFE), Period(60 * DAY, 150 * DAY)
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
def test_what_is_due(trusted: Trusted, day: float, may_sign: bool, step: RotationStep, until: float) -> None:
    found, at = next_step(trusted, day * DAY, SPREAD, may_sign)
    assert found is step
    assert at == pytest.approx(max(until, 0) * DAY)


@pytest.mark.parametrize(("seconds", "spread"), [(900, 120), (3600, 300), (LIFE, 600)])
def test_the_kubelets_have_time_and_an_end_is_never_reached(seconds: float, spread: float) -> None:
    spec = a_subject({**a_spec(), "security": {"certificateSeconds": seconds}}).spec
    assert credentials.spread(spec) == pytest.approx(spread)
    assert seconds * 2 / 3 + 2 * credentials.spread(spec) <= seconds


@pytest.mark.parametrize(("security", "wrong"), [({}, 0), ({"certificateSeconds": 899}, 1), ({"transport": "Insecure", "certificateSeconds": 30}, 0)])  # fmt: skip
def test_a_life_too_short_for_kubelets_is_refused(security: Object, wrong: int) -> None:
    found = pods.problems(a_subject({**a_spec(), "security": security}))
    assert len(found) == wrong
    assert all(it == "spec.security.certificateSeconds: is 899, but must be at least 900 in a cluster" for it in found)


class Scene:
    """A training that runs, and the operator's rotation at times of one's own."""

    def __init__(self, api: Api, found: client.ApiClient) -> None:
        self.api, self.began = api, time.time()
        self.training = api.create()
        self.subject = Subject.of(self.training)
        self.cluster = Operator(found).cluster
        self.prepare_restart()

    def prepare_restart(self) -> None:
        """The operator does."""
        self.rotation = CertificateRotation(self.cluster)

    @property
    def secret(self) -> Object:
        return self.api.others["secrets"][labels.secret_name("digits", self.subject.uid)]

    @property
    def authorities(self) -> list[x509.Certificate]:
        return x509.load_pem_x509_certificates(credentials.public(self.subject.spec, self.secret)[0])

    def signer(self, name: str) -> int:
        """Which of the authorities has signed a replica's certificate."""
        certificate = x509.load_pem_x509_certificate(base64.b64decode(self.secret["data"][f"{name}.cert.pem"]))
        names = [it.subject for it in self.authorities]
        assert len(set(names)) == len(names), "issuers are found by their names"
        certificate.verify_directly_issued_by(self.authorities[names.index(certificate.issuer)])
        return names.index(certificate.issuer)

    async def at(self, day: float) -> tuple[int, int]:
        """How many authorities there are, and which of them has signed."""
        before = dict(self.secret["data"])
        await self.rotation.update(self.training, self.subject, self.began + day * DAY)
        signers = {self.signer(name) for name in ("ps-0", "worker-0", "worker-1")}
        assert self.secret["data"].keys() == before.keys(), "and no key of an authority"
        return len(self.authorities), signers.pop() if len(signers) == 1 else -1

    def told(self) -> list[str]:
        return [reason for _, reason, _ in self.api.events if "Certificates" in reason]


def test_a_year_of_a_training() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        scene = Scene(api, found)
        await running(api, Operator(found))
        days = [0, 30, 59, 60.1, 60.1001, 60.2, 61, 90.2, 120.05, 120.2, 200, 200.1, 200.2, 300, 300.1]
        seen = [await scene.at(day) for day in days]
        assert seen == [(1, 0), (1, 0), (1, 0), (2, 0), (2, 0), (2, 1), (2, 1), (1, 0), (1, 0), (2, 0), (1, 0), (2, 0), (2, 1), (1, 0), (1, 0)]  # fmt: skip
        assert scene.authorities[0].not_valid_after_utc.timestamp() > scene.began + 300 * DAY
        assert len(scene.secret["metadata"]["ownerReferences"]) == 1
        assert set(scene.told()) == {"CertificatesRenewed"}

    run(test)


def test_an_operator_that_begins_anew_in_between_announces_another() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        scene = Scene(api, found)
        await running(api, Operator(found))
        first = scene.authorities[0]
        assert await scene.at(60.1) == (2, 0)
        announced = scene.authorities[1]
        scene.prepare_restart()
        assert await scene.at(60.2) == (2, 0)
        assert scene.authorities[0] == first
        assert scene.authorities[1] != announced
        assert await scene.at(60.3) == (2, 1)

    run(test)


def test_what_could_not_be_written_is_written_later_and_told_once() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        scene = Scene(api, found)
        await running(api, Operator(found))
        assert await scene.at(60.1) == (2, 0)
        api.broken = True
        assert await scene.at(60.2) == (2, 0)
        api.broken = False
        assert await scene.at(60.2) == (2, 0), "not before it is time to try again"
        assert await scene.at(60.3) == (2, 1)
        scene.secret["immutable"] = True
        for day in (125, 126, 127):
            assert await scene.at(day) == (2, 1)
        (message,) = (m for _, reason, m in api.events if reason == "CertificatesNotRenewed")
        assert "an earlier operator version created it" in message
        assert not any(key in str(api.events) for name, key in scene.secret["data"].items() if "key" in name)

    run(test)


def test_a_secret_of_others_is_left_alone() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        scene = Scene(api, found)
        await running(api, Operator(found))
        scene.secret["metadata"]["ownerReferences"] = []
        before = dict(scene.secret["data"])
        await scene.at(61)
        assert scene.secret["data"] == before
        assert scene.told() == ["CertificatesNotRenewed"]

    run(test)


@pytest.mark.usefixtures("delayed")
@pytest.mark.parametrize("begins_anew", [True, False])  # the operator does
def test_pods_that_come_after_a_long_suspension_find_certificates_that_have_not_ended(
    begins_anew: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        scene, operator = Scene(api, found), Operator(found)
        await running(api, operator)
        api.change("runPolicy.suspend", True)
        await operator.reconcile()
        assert not api.pods
        api.change("runPolicy.suspend", False)
        clock = time.time
        monkeypatch.setattr(time, "time", lambda: clock() + 100 * DAY)
        operator = Operator(found) if begins_anew else operator
        api.calls.clear()
        await operator.reconcile()
        assert len(api.pods) == 3
        written = [kind for method, kind in api.calls if (method, kind) in (("PUT", "secrets"), ("POST", "pods"))]
        assert written == ["secrets", "pods", "pods", "pods"]
        assert scene.authorities[-1].not_valid_after_utc.timestamp() > time.time()
        assert scene.signer("worker-0") == len(scene.authorities) - 1
        assert scene.told() == ["CertificatesRenewed"]

    run(test)


def test_a_secret_that_was_taken_away_and_is_refused_is_told() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        scene = Scene(api, found)
        await running(api, Operator(found))
        await scene.at(0)
        api.others["secrets"].clear()
        api.refusals["secrets"] = (403, "Forbidden", "exceeded quota: secrets")
        await scene.rotation.update(scene.training, scene.subject, scene.began + 61 * DAY)
        assert scene.told() == ["CertificatesNotRenewed"]

    run(test)


def test_nothing_is_asked_until_something_is_due() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        api.create()
        operator = Operator(found)
        await running(api, operator)
        api.calls.clear()
        await operator.reconcile(5)
        assert [c for c in api.calls if c[1] == "secrets"] == []

    run(test)
