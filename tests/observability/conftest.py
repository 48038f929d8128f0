"""Fixtures that run a training in each mode at once, with a Prometheus that scrapes them."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest

from tests.cluster.conftest import wait_for
from tests.observability import grafana
from tests.observability.grafana import Viewer
from tests.observability.prometheus import Api, configured, prometheus
from tests.observability.runs import Asked, Training, end
from tests.trainer.conftest import run

__all__ = ["run"]
RUNS = (
    Asked("waits", "Synchronous", "compute", workers=4),
    Asked(
        "async",
        "Asynchronous",
        "compute",
        more={"parameterServer": {"strategy": "Asynchronous", "asynchronous": {"maxStaleness": 100}}},
        workers=4,
    ),
    Asked("ring", "AllReduce", "data", workers=4),
    Asked("clean-ring", "AllReduce", workers=2),
    Asked("clean", "Synchronous", servers=2, more={"checkpoint": {"everySteps": 20}}, has_table=True),
)
MIN_STEPS = 50


@dataclass(frozen=True)
class Watched:
    """The trainings, by name, and their Prometheus."""

    trainings: dict[str, Training]
    prometheus: Api

    def dashboard(self, training: str, **chosen: str) -> Viewer:
        """The dashboard of one of them, at a resolution that has a point soon."""
        return grafana.opened(self.prometheus, "training", training=training, resolution="15s", **chosen)


@pytest.fixture(scope="session")
def debians() -> None:
    """Debian's Prometheus is here."""
    if shutil.which("prometheus") is None:
        pytest.skip("Prometheus is missing: apt-get install prometheus")


@pytest.fixture(scope="module")
def watched(debians: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    """All trainings under way, and scraped often enough for a rate."""
    folder = tmp_path_factory.mktemp("watched")
    with ExitStack() as stack:
        running: list[Training] = []
        stack.callback(end, running)
        running.extend(Training(folder / plan.name, plan) for plan in RUNS)
        wait_for(lambda: all(each.ready for each in running), "all workers to be ready")
        addresses = [urlsplit(url).netloc for each in running for url in each.metrics.values()]
        api = stack.enter_context(prometheus(folder, configured(folder, addresses)))
        for each in running:
            each.go()
        wait_for(lambda: api.all_up(len(addresses)), "all targets to be up")
        wait_for(lambda: api.ask(f"min(paceline_worker_step) > {MIN_STEPS}"), "the first steps of all")
        yield Watched({each.asked.name: each for each in running}, api)
