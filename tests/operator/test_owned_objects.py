"""The objects beside the pods: made once, brought up to date, and never taken from others."""

import asyncio
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import pytest
from kubernetes.aio import client

import paceline_credentials
from paceline_operator.kubernetes_api.owned_objects import OwnedObjects
from paceline_operator.objects import labels
from paceline_operator.objects.pods import Subject
from paceline_operator.settings import Settings
from tests.operator.api import KEY, Api, Object, Operator, run, running
from tests.support.cluster_trouble import explained
from tests.support.operator_owned_objects import foreign

MONITORING = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
NAMES = {"Service": ("services", "digits"), "NetworkPolicy": ("networkpolicies", "digits")}


@pytest.mark.parametrize("kind", NAMES)
@pytest.mark.parametrize("owner", [None, {"kind": "Deployment", "uid": "other"}], ids=["no owner", "another owner"])
def test_what_belongs_to_others_is_left_alone_and_told(kind: str, owner: Object | None) -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator, (plural, name) = Operator(found), NAMES[kind]
        theirs = foreign(kind, name, owner)
        api.others[plural] = {name: theirs}
        api.create()
        await operator.reconcile()
        status = api.status()
        assert (status["phase"], status["reason"]) == ("Pending", "NameTaken")
        assert (
            status["message"]
            == f"a {kind} digits already exists and does not belong to this training: rename one of them"
        )
        assert api.others[plural][name] == theirs == foreign(kind, name, owner)
        assert api.pods == {}
        assert ("Warning", "NameTaken", status["message"]) in api.events
        del api.others[plural][name]
        await operator.reconcile()
        assert len(api.pods) == 3, "it begins by itself"

    run(test)


def test_a_pod_of_others_is_left_alone_and_told() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator = Operator(found)
        theirs = api.pods["digits-worker-1"] = foreign("Pod", "digits-worker-1")
        api.create()
        await operator.reconcile()
        assert api.status()["reason"] == "NameTaken"
        assert api.status()["message"].startswith(
            "a Pod digits-worker-1 already exists and does not belong to this training"
        )
        assert api.pods["digits-worker-1"] is theirs
        del api.pods["digits-worker-1"]
        await operator.reconcile()
        assert len(api.pods) == 3
        assert api.status()["reason"] == "PodsStarting"

    run(test)


def test_what_is_left_of_an_earlier_training_goes_first() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator = Operator(found)
        api.create()
        await running(api, operator)
        api.create()
        for _ in range(3):
            await operator.reconcile()
            assert "NameTaken" not in str(api.events)
        left = {"kind": "DistributedTraining", "uid": "uid-1"}
        api.pods.clear()
        await operator.reconcile()
        assert api.pods == {}, "its Service and its NetworkPolicy are still there"
        assert api.others["services"]["digits"]["metadata"]["ownerReferences"][0].items() >= left.items()
        api.collect()
        await operator.reconcile()
        uid = api.trainings[KEY]["metadata"]["uid"]
        assert {p["metadata"]["ownerReferences"][0]["uid"] for p in api.pods.values()} == {uid}
        assert api.others["services"]["digits"]["metadata"]["ownerReferences"][0]["uid"] == uid

    run(test)


def sources(api: Api) -> list[Object]:
    """Who reaches the metrics."""
    peers: list[Object] = api.others["networkpolicies"]["digits"]["spec"]["ingress"][1]["from"]
    return peers


def test_a_new_setting_reaches_trainings_that_run_with_one_call_for_each() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(found))
        assert MONITORING not in sources(api)
        new = Operator(found, Settings(metrics_from=(MONITORING,)))
        api.calls.clear()
        await new.reconcile()
        assert MONITORING in sources(api)
        assert [c for c in api.calls if c[1] == "networkpolicies"] == [
            ("GET", "networkpolicies"),
            ("PUT", "networkpolicies"),
        ]
        api.calls.clear()
        await new.reconcile()
        assert [c for c in api.calls if c[1] == "networkpolicies"] == [], "compared once"
        await Operator(found).reconcile()
        assert MONITORING not in sources(api)

    run(test)


def test_a_training_whose_policy_may_not_be_changed_is_looked_after_all_the_same() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        api.create(strategy="Asynchronous")
        await running(api, Operator(found))
        words = 'admission webhook "net" denied the request: ask the network team'
        api.refusals["networkpolicies"] = (403, "Forbidden", words)
        operator = Operator(found, Settings(metrics_from=(MONITORING,)))
        await operator.reconcile()
        assert (api.status()["phase"], api.status()["reason"]) == ("Running", "PodRefused")
        assert "did not change the NetworkPolicy digits (will retry)" in api.status()["message"]
        assert "ask the network team" in api.status()["message"]
        api.refusals.clear()
        await operator.reconcile()
        assert MONITORING in sources(api)

    run(test)


def test_what_is_as_it_should_be_is_not_written() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(found))
        api.calls.clear()
        await Operator(found).reconcile()
        assert {c for c in api.calls if c[1] in ("services", "networkpolicies")} == {
            ("GET", "services"),
            ("GET", "networkpolicies"),
        }
        api.end("digits-worker-1", code=1)
        operator = Operator(found)
        await operator.reconcile()
        api.age(10)
        await operator.reconcile()
        assert api.status()["attempt"] == 1
        assert len(api.pods) == 3
        assert not {("PUT", "services"), ("PUT", "networkpolicies")} & {*api.calls}

    run(test)


def test_a_policy_that_somebody_removed_is_made_anew_and_a_foreign_one_left_alone() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(found))
        del api.others["networkpolicies"]["digits"]
        await Operator(found).reconcile()
        assert sources(api)
        theirs = api.others["networkpolicies"]["digits"] = foreign("NetworkPolicy", "digits")
        await Operator(found).reconcile()
        assert api.others["networkpolicies"]["digits"] is theirs
        assert api.status()["reason"] == "Training", "it runs on"

    run(test)


Change = Callable[[dict[str, Object]], Any]
CHANGES: dict[str, Change] = {
    "taken away": lambda there: there.pop("digits"),
    "another selector": lambda there: _selector(there["digits"]).update({"app": "mine"}),
    "no labels": lambda there: there["digits"]["metadata"].pop("labels"),
}


def _selector(item: Object) -> Object:
    found: Object = item["spec"].get("selector") or item["spec"]["podSelector"]
    return found


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("plural", ["services", "networkpolicies"])
def test_what_people_take_away_or_change_is_as_it_was_after_the_next_resync(plural: str, change: str) -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator = Operator(found)
        api.create()
        await running(api, operator)
        owned, there = operator.reconciler.owned_objects, api.others[plural]
        assert owned.missed(await operator.cluster.owned_versions(None)) == set()
        before = deepcopy(there["digits"])
        CHANGES[change](there)
        if "digits" in there:
            api.touch(there["digits"])
        assert owned.missed(await operator.cluster.owned_versions(None)) == {KEY}
        await operator.reconcile(1)
        assert there["digits"]["spec"] == before["spec"]
        assert there["digits"]["metadata"]["labels"] == before["metadata"]["labels"]
        assert owned.missed(await operator.cluster.owned_versions(None)) == set()
        assert api.status()["reason"] == "Training"

    run(test)


@pytest.mark.parametrize("label", [labels.TRAINING, labels.ROLE, labels.ORDINAL, labels.ATTEMPT])
def test_a_pod_whose_label_somebody_took_away_is_replaced(label: str) -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator = Operator(found)
        api.create(strategy="Asynchronous")
        await running(api, operator)
        before = {name: pod["metadata"]["uid"] for name, pod in api.pods.items()}
        del api.pods["digits-worker-1"]["metadata"]["labels"][label]
        api.touch(api.pods["digits-worker-1"])
        await operator.reconcile()
        after = {name: pod["metadata"]["uid"] for name, pod in api.pods.items()}
        assert before.keys() == after.keys()
        assert [name for name in before if before[name] != after[name]] == ["digits-worker-1"]

    run(test)


def test_a_secret_that_somebody_took_away_is_made_with_the_same_authority() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator, secrets = Operator(found), api.others.setdefault("secrets", {})
        api.create(strategy="Asynchronous")
        await running(api, operator)
        ((name, before),) = secrets.items()
        del secrets[name]
        api.end("digits-worker-1", code=137)
        await operator.reconcile()
        assert secrets[name]["data"] == before["data"]

    run(test)


@pytest.mark.parametrize("remedy", ["put back", "suspended"])
def test_no_other_authority_comes_among_pods_that_run(remedy: str) -> None:
    """The Secret went while no operator knew it: a pod with a new one would be refused until backoffLimit is used up."""

    async def test(api: Api, found: client.ApiClient) -> None:
        secrets = api.others.setdefault("secrets", {})
        api.create(strategy="Asynchronous")
        await running(api, Operator(found))
        name, before = secrets.popitem()
        api.end("digits-worker-1", code=137)
        operator = Operator(found)
        await operator.reconcile()
        assert (api.status()["phase"], api.status()["reason"]) == ("Running", "SecretLost")
        explained({**api.status(), "message": api.status()["message"].replace(name, "digits-tls-0a1b2c3d")})
        assert (secrets, sorted(api.pods)) == ({}, ["digits-ps-0", "digits-worker-0"])
        if remedy == "put back":
            secrets[name] = before
        else:
            api.change("runPolicy.suspend", True)
            await operator.reconcile()
            api.change("runPolicy.suspend", False)
        await operator.reconcile()
        assert len(api.pods) == 3
        assert (secrets[name]["data"] == before["data"]) == (remedy == "put back")

    run(test)


def test_two_operators_at_once_take_nothing_from_each_other() -> None:
    """One has lost its lease, and does not know it yet."""

    async def test(api: Api, found: client.ApiClient) -> None:
        api.create()
        await asyncio.gather(*(Operator(found).reconcile() for _ in range(3)))
        assert len(api.pods) == 3
        assert api.status()["reason"] == "PodsStarting"

    run(test)


def test_certificates_are_made_once_and_again_only_where_their_secret_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[str] = []
    issue = paceline_credentials.issue
    monkeypatch.setattr(paceline_credentials, "issue", lambda name, *more: made.append(name) or issue(name, *more))

    async def test(api: Api, found: client.ApiClient) -> None:
        owned = OwnedObjects(Operator(found).cluster, Settings())
        subject = Subject.of(api.create())
        for _ in range(3):
            await owned.create(subject)
        ((name, secret),) = api.others["secrets"].items()
        assert made == ["digits"]
        del api.others["secrets"][name]
        await owned.create(subject)
        assert made == ["digits", "digits"]
        assert api.others["secrets"][name]["data"].keys() == secret["data"].keys()

    run(test)
