"""The cache of trainings and pods never goes back to an older version, whatever the order of updates."""

import random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from kubernetes.aio import client

from paceline_operator.kubernetes_api.cluster import Listed
from paceline_operator.watches.training_cache import GONE_SECONDS, TrainingCache
from tests.operator.api import KEY, Api, Operator, run, running

Object = dict[str, Any]


def an_object(uid: str, version: int) -> Object:
    return {
        "metadata": {"uid": uid, "resourceVersion": str(version), "managedFields": []},
        "spec": {},
        "status": {"version": version},
    }


def read(cache: TrainingCache, training: Object, pods: list[Object], version: int) -> None:
    """Record the result of a list, as a reconciliation does."""
    for pod in pods:
        cache.record_pod(KEY, pod)
    cache.record_list(KEY, None, training, {pod["metadata"]["uid"] for pod in pods}, version)


def shown(cache: TrainingCache) -> dict[str, int]:
    return {pod["metadata"]["uid"]: int(pod["metadata"]["resourceVersion"]) for pod in cache.pods(KEY)}


@given(changes=st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=12), seed=st.integers(0, 1 << 30))
def test_late_or_duplicate_updates_are_ignored(changes: list[tuple[str, bool]], seed: int) -> None:
    """Watch events arrive in order, but lists and write responses can arrive at any time."""
    rng, cache = random.Random(seed), TrainingCache()
    there: dict[str, int] = {}
    lists, events, gone = [(0, dict(there))], list[tuple[str, int, bool]](), set[str]()
    for version, (uid, goes) in enumerate(changes, 1):
        if uid in gone:
            continue
        goes = goes and uid in there
        events.append((uid, version, goes))
        there = {name: of for name, of in there.items() if name != uid} | ({} if goes else {uid: version})
        gone |= {uid} if goes else set()
        lists.append((version, there))
    answers = rng.choices(events, k=5) if events else []
    steps: list[Any] = [*((event, None) for event in events)]
    for more in (
        *((None, listing) for listing in rng.choices(lists, k=3)),
        *((response, None) for response in answers if not response[2]),
    ):
        steps.insert(rng.randrange(len(steps) + 1), more)
    newest: dict[str, int] = {}
    for event, listed in steps:
        if event is not None:
            cache.record_pod(KEY, an_object(event[0], event[1]), gone=event[2])
        else:
            version, pods = listed
            read(cache, an_object("training", 1), [an_object(*pod) for pod in pods.items()], version)
        assert all(version >= newest.get(uid, 0) for uid, version in shown(cache).items())
        newest |= shown(cache)
    assert shown(cache) == there


def test_resync_finds_changes_the_watch_missed() -> None:
    cache = TrainingCache()
    read(cache, an_object("training", 1), [an_object("a", 2), an_object("b", 3)], 4)
    there = {"training": Listed(KEY, 1), "a": Listed(KEY, 2), "b": Listed(KEY, 3)}
    assert cache.missed(there, 5, 5) == set()
    assert cache.missed(there | {"a": Listed(KEY, 5)}, 5, 5) == {KEY}, "one has changed"
    assert cache.missed(there | {"c": Listed(KEY, 5)}, 5, 5) == {KEY}, "one is new"
    del there["b"]
    assert cache.missed(there, 5, 5) == {KEY}, "one is gone"
    assert cache.missed(there, 2, 2) == set(), "it is newer than the list"


@given(order=st.permutations([("old", 2, False), ("old", 3, True), ("new", 4, False)]))
def test_recreated_training_survives_late_events(order: list[tuple[str, int, bool]]) -> None:
    """A watch orders the events of one object, but not those of different objects."""
    cache = TrainingCache()
    cache.record_training(KEY, an_object("old", 1))
    for uid, version, gone in order:
        cache.record_training(KEY, an_object(uid, version), gone)
    known = cache.training(KEY)
    assert known is not None
    assert known["metadata"] == {"uid": "new", "resourceVersion": "4"}, "without managedFields"
    assert cache.missed({"new": Listed(KEY, 4)}, 5, 5) == set()


def test_training_created_after_the_list_is_kept() -> None:
    cache = TrainingCache()
    cache.record_training(KEY, an_object("new", 4))
    cache.record_list(KEY, None, None, (), 5)
    known = cache.training(KEY)
    assert known is not None
    assert known["metadata"] == {"uid": "new", "resourceVersion": "4"}, "without managedFields"
    cache.record_list(KEY, cache.training(KEY), None, (), 5)
    assert cache.training(KEY) is None


def test_deleted_objects_are_dropped_from_the_cache() -> None:
    now = 0.0
    cache = TrainingCache(lambda: now)
    for number in range(100):
        read(cache, an_object(f"training-{number}", 2 * number), [an_object(f"pod-{number}", 2 * number)], number)
        cache.record_training(KEY, an_object(f"training-{number}", 2 * number + 1), gone=True)
        cache.record_pod(KEY, an_object(f"pod-{number}", 2 * number + 1), gone=True)
        now += GONE_SECONDS / 2
    assert not cache._known
    assert len(cache._versions) == len(cache._gone) < 10


def test_pod_reappears_when_its_label_is_restored() -> None:
    """A watch with a label selector reports the removal of the label as a deletion."""
    cache = TrainingCache()
    read(cache, an_object("training", 1), [an_object("a", 2)], 3)
    cache.record_pod(KEY, an_object("a", 4), gone=True)
    cache.record_pod(KEY, an_object("a", 2))
    assert shown(cache) == {}
    assert cache.missed({"training": Listed(KEY, 1), "a": Listed(KEY, 5)}, 5, 5) == {KEY}
    cache.record_pod(KEY, an_object("a", 5))
    assert shown(cache) == {"a": 5}


def test_steady_state_reconcile_makes_no_api_calls() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        requests = api.requests
        for _ in range(5):
            await operator.reconciler.reconcile(KEY)
        assert api.requests == requests

    run(test)


def test_pod_missing_from_the_cache_is_not_treated_as_lost() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        worker = api.pods["digits-worker-1"]
        del operator.cache._known[KEY].pods[worker["metadata"]["uid"]]
        for _ in range(4):
            await operator.reconciler.reconcile(KEY)
        assert api.status()["failures"] == []
        del api.pods["digits-worker-1"]
        operator.cache.record_pod(KEY, worker, gone=True)
        for _ in range(4):
            await operator.reconciler.reconcile(KEY)
        assert [failure["reason"] for failure in api.status()["failures"]] == ["PodDeleted"]

    run(test)
