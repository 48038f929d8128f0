"""A training's Service, NetworkPolicy and Secret are kept up to date, and foreign objects are left alone."""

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
from paceline_operator.settings import OperatorConfig
from tests.operator.api import KEY, Api, Object, Operator, run, running
from tests.support.cluster_trouble import explained
from tests.support.operator_owned_objects import foreign

MONITORING = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
NAMES = {"Service": ("services", "digits"), "NetworkPolicy": ("networkpolicies", "digits")}


@pytest.mark.parametrize("kind", NAMES)
@pytest.mark.parametrize("owner", [None, {"kind": "Deployment", "uid": "other"}], ids=["no owner", "another owner"])
def test_foreign_object_is_kept_and_reported_as_name_taken(kind: str, owner: Object | None) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator, (plural, name) = Operator(api_client), NAMES[kind]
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


def test_foreign_pod_is_kept_and_reported_as_name_taken() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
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


def test_recreated_training_waits_for_old_objects_to_go() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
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
    """Return the peers that may reach the metrics port."""
    peers: list[Object] = api.others["networkpolicies"]["digits"]["spec"]["ingress"][1]["from"]
    return peers


def test_changed_setting_updates_the_network_policy_once() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(api_client))
        assert MONITORING not in sources(api)
        new = Operator(api_client, OperatorConfig(metrics_from=(MONITORING,)))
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
        await Operator(api_client).reconcile()
        assert MONITORING not in sources(api)

    run(test)


def test_refused_policy_update_is_reported_and_retried() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create(strategy="Asynchronous")
        await running(api, Operator(api_client))
        words = 'admission webhook "net" denied the request: ask the network team'
        api.refusals["networkpolicies"] = (403, "Forbidden", words)
        operator = Operator(api_client, OperatorConfig(metrics_from=(MONITORING,)))
        await operator.reconcile()
        assert (api.status()["phase"], api.status()["reason"]) == ("Running", "PodRefused")
        assert "did not change the NetworkPolicy digits (will retry)" in api.status()["message"]
        assert "ask the network team" in api.status()["message"]
        api.refusals.clear()
        await operator.reconcile()
        assert MONITORING in sources(api)

    run(test)


def test_up_to_date_objects_are_not_rewritten() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(api_client))
        api.calls.clear()
        await Operator(api_client).reconcile()
        assert {c for c in api.calls if c[1] in ("services", "networkpolicies")} == {
            ("GET", "services"),
            ("GET", "networkpolicies"),
        }
        api.end("digits-worker-1", code=1)
        operator = Operator(api_client)
        await operator.reconcile()
        api.age(10)
        await operator.reconcile()
        assert api.status()["attempt"] == 1
        assert len(api.pods) == 3
        assert not {("PUT", "services"), ("PUT", "networkpolicies")} & {*api.calls}

    run(test)


def test_deleted_policy_is_recreated_but_foreign_one_kept() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(api_client))
        del api.others["networkpolicies"]["digits"]
        await Operator(api_client).reconcile()
        assert sources(api)
        theirs = api.others["networkpolicies"]["digits"] = foreign("NetworkPolicy", "digits")
        await Operator(api_client).reconcile()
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
    selector: Object = item["spec"].get("selector") or item["spec"]["podSelector"]
    return selector


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("plural", ["services", "networkpolicies"])
def test_resync_restores_deleted_or_edited_objects(plural: str, change: str) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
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
def test_pod_with_a_removed_label_is_replaced(label: str) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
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


def test_deleted_secret_is_restored_with_the_same_ca() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator, secrets = Operator(api_client), api.others.setdefault("secrets", {})
        api.create(strategy="Asynchronous")
        await running(api, operator)
        ((name, before),) = secrets.items()
        del secrets[name]
        api.end("digits-worker-1", code=137)
        await operator.reconcile()
        assert secrets[name]["data"] == before["data"]

    run(test)


@pytest.mark.parametrize("remedy", ["put back", "suspended"])
def test_lost_secret_gets_no_new_ca_while_pods_run(remedy: str) -> None:
    """The running pods would reject a pod from a new CA until backoffLimit was used up."""

    async def test(api: Api, api_client: client.ApiClient) -> None:
        secrets = api.others.setdefault("secrets", {})
        api.create(strategy="Asynchronous")
        await running(api, Operator(api_client))
        name, before = secrets.popitem()
        api.end("digits-worker-1", code=137)
        operator = Operator(api_client)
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


def test_concurrent_operators_do_not_conflict() -> None:
    """An operator may have lost its lease without knowing it yet."""

    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create()
        await asyncio.gather(*(Operator(api_client).reconcile() for _ in range(3)))
        assert len(api.pods) == 3
        assert api.status()["reason"] == "PodsStarting"

    run(test)


def test_certificates_are_reissued_only_if_secret_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    issued: list[str] = []
    issue = paceline_credentials.issue
    monkeypatch.setattr(paceline_credentials, "issue", lambda name, *more: issued.append(name) or issue(name, *more))

    async def test(api: Api, api_client: client.ApiClient) -> None:
        owned = OwnedObjects(Operator(api_client).cluster, OperatorConfig())
        subject = Subject.of(api.create())
        for _ in range(3):
            await owned.create(subject)
        ((name, secret),) = api.others["secrets"].items()
        assert issued == ["digits"]
        del api.others["secrets"][name]
        await owned.create(subject)
        assert issued == ["digits", "digits"]
        assert api.others["secrets"][name]["data"].keys() == secret["data"].keys()

    run(test)
