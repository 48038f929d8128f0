"""A client for Prometheus' HTTP API, and a local Prometheus with the documented configuration."""

import http.client
import json
import math
import subprocess
import time
import urllib.parse
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.cluster.conftest import wait_for
from tests.control_plane.control_plane import free_ports
from tests.support.charts_monitoring import RULES, snippet
from tests.support.script_edits import edited

Sample = tuple[dict[str, str], float]
Curve = tuple[dict[str, str], list[tuple[float, float]]]  # Unix times and values


class Api:
    """Prometheus' HTTP API, over the connections that `connect` makes; all its paths begin with `prefix`."""

    def __init__(self, connect: Callable[[], http.client.HTTPConnection], prefix: str = "") -> None:
        self._connect, self._prefix = connect, prefix

    def fetch(self, path: str) -> tuple[int, str]:
        """The status and the text of an answer."""
        connection = self._connect()
        try:
            connection.request("GET", self._prefix + path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def get(self, path: str, **parameters: str | float) -> Any:
        """The data of a call, which must neither fail nor warn."""
        status, text = self.fetch(f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
        assert status == http.HTTPStatus.OK, f"{path} {parameters}: {status} {text}"
        answer = json.loads(text)
        assert not answer.get("warnings"), f"{path} {parameters}: {answer['warnings']}"
        return answer["data"]

    def ask(self, expr: str, at: float | None = None) -> list[Sample]:
        """Evaluate an expression now or at a Unix time, and return the labels and value of each finite series."""
        data = self.get("query", query=expr, time=at or time.time())
        results = [data["result"]] if data["resultType"] == "scalar" else [s["value"] for s in data["result"]]
        labels = [{}] if data["resultType"] == "scalar" else [s["metric"] for s in data["result"]]
        values = [float(value) for _, value in results]
        return [(label, value) for label, value in zip(labels, values, strict=True) if math.isfinite(value)]

    def curves(self, expr: str, since: float, until: float, step: float) -> list[Curve]:
        """Labels, and times with finite values, of each series that has some."""
        data = self.get("query_range", query=expr, start=since, end=until, step=step)
        series = [(s["metric"], [(at, float(v)) for at, v in s["values"]]) for s in data["result"]]
        finite = [(labels, [(at, v) for at, v in values if math.isfinite(v)]) for labels, values in series]
        return [(labels, values) for labels, values in finite if values]

    def ready(self) -> bool:
        """Return True if Prometheus responds."""
        try:
            return self.fetch("/-/ready")[0] == http.HTTPStatus.OK
        except OSError:
            return False

    def all_up(self, count: int) -> bool:
        """Return True if there are this many targets, and the last scrape of each succeeded."""
        return [value for _, value in self.ask("up")] == [1.0] * count


@contextmanager
def prometheus(folder: Path, config: dict[str, Any]) -> Iterator[Api]:
    """Debian's, on a free port, with its data in the folder, until the end of the `with`."""
    file, port = folder / "prometheus.yaml", free_ports(1)[0]
    file.write_text(yaml.safe_dump(config))
    api = Api(lambda: http.client.HTTPConnection("127.0.0.1", port, timeout=30))
    command = ["prometheus", f"--config.file={file}", f"--storage.tsdb.path={folder / 'data'}", "--log.level=warn"]
    with (
        (folder / "prometheus.log").open("w") as log,
        subprocess.Popen([*command, f"--web.listen-address=127.0.0.1:{port}"], stderr=log) as process,
    ):
        try:
            wait_for(lambda: process.poll() is not None or api.ready(), "Prometheus")
            assert process.poll() is None, Path(log.name).read_text()
            yield api
        finally:
            process.terminate()


def hurried() -> str:
    """The chart's rules, evaluated every two seconds."""
    return edited(RULES.read_text(), {"interval: 30s": "interval: 2s"})


def configured(folder: Path, targets: Sequence[str]) -> dict[str, Any]:
    """The page's configuration for a run on this machine, with these targets, scraped every second."""
    config, rules = snippet("scrape-config", "local"), folder / "paceline.yaml"
    rules.write_text(hurried())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "2s"}
    config["rule_files"] = [str(rules)]
    (job,) = config["scrape_configs"]
    (static,) = job["static_configs"]
    static["targets"] = list(targets)
    return config
