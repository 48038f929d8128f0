"""Polling a training's /status, and writing its progress and events."""

import time
from typing import Any

import pytest
from kubernetes.aio import client

from paceline_operator import clock, status_writer
from tests.operator.api import Api, Operator, answer, finished, run, running
from tests.support.operator_training_answer import FOUND


@pytest.mark.parametrize(
    ("seconds", "a_second", "written"), [(10.0, 10.0, 0), (0.0, 0.01, 0), (0.0, 1e9, 9)], ids=["one", "many", "always"]
)
def test_progress_only_status_writes_are_rate_limited(
    monkeypatch: pytest.MonkeyPatch, seconds: float, a_second: float, written: int
) -> None:
    monkeypatch.setattr(status_writer, "WRITE_SECONDS", seconds)
    monkeypatch.setattr(status_writer, "WRITES_A_SECOND", a_second)

    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator, step=10)
        before = api.writes
        for step in range(11, 20):
            api.answer = answer(step)
            await operator.poll_until_step(step)
        assert api.writes == before + written

    run(test)


def test_straggler_events_on_start_change_and_end() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        api.events.clear()
        for step, verdict in enumerate((FOUND, FOUND, FOUND | {"worker": 0}, None, None, FOUND), start=20):
            api.answer = answer(step, verdict=verdict)
            await operator.poll_until_step(step)
        api.answer = None
        await Operator(api_client).reconcile(1)  # has not asked yet, and says nothing new
        await finished(api, operator)
        about = [(kind, reason, message.split(":")[0].split(" since")[0]) for kind, reason, message in api.events]
        assert about == [
            ("Warning", "SlowData", "worker-1 makes the others wait"),
            ("Warning", "SlowData", "worker-0 makes the others wait"),
            ("Normal", "NobodyWaits", "worker-0 no longer makes the others wait"),
            ("Warning", "SlowData", "worker-1 makes the others wait"),
            ("Normal", "TrainingSucceeded", "all workers have finished their scripts"),
        ]

    run(test)


def test_large_status_is_read_but_oversized_is_ignored() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        api.answer = answer(11, more="x" * 1_000_000)
        await operator.poll_until_step(11)
        api.answer = answer(12, more="x" * (4 << 20))
        polls = api.asked
        await operator.ask(lambda: api.asked > polls + 3)
        assert operator.progress is not None
        assert operator.progress.step == 11

    run(test)


@pytest.mark.parametrize("response", [[], 7, "x", {"workers": []}, {}, float("inf")])
def test_polling_continues_after_an_invalid_response(response: Any) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        api.answer, polls = response, api.asked
        await operator.ask(lambda: api.asked > polls + 3)
        assert operator.progress is not None
        assert operator.progress.step == 10
        api.answer = answer(30)
        await operator.poll_until_step(30)

    run(test)


@pytest.mark.parametrize("policy", ["None", "Running", "All"])
def test_finished_training_is_no_longer_polled(policy: str) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create(runPolicy={"cleanPodPolicy": policy})
        await running(api, operator)
        await finished(api, operator)
        assert (api.status()["phase"], operator.poller.followed) == ("Succeeded", 0)

    run(test)


def test_progress_is_written_after_the_clock_is_set_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_writer, "WRITE_SECONDS", 0.0)
    monkeypatch.setattr(status_writer, "WRITES_A_SECOND", 1e9)

    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        monkeypatch.setattr(clock, "now", lambda: time.time() - 3600)
        api.answer = answer(20)
        await operator.poll_until_step(20)
        assert api.status()["step"] == 20

    run(test)
