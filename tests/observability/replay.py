"""Loads series into a new Prometheus at the scrape intervals that people use, so that no test waits for those."""

import json
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.observability import grafana
from tests.observability.prometheus import Api, prometheus
from tests.support.charts_monitoring import snippet

Series = tuple[dict[str, str], Sequence[float | str]]  # Its labels and name, and one value for each scrape.
SCRAPES = 20
MANUAL = snippet("scrape-config", "cluster")["global"].get("scrape_interval", "60s")  # The default is Prometheus's.
INTERVALS = sorted({15, 30, 60, int(MANUAL.removesuffix("s"))})
APART = 4 * 3600  # No query looks back from one interval's samples to another's.


@dataclass(frozen=True)
class Replay:
    """A Prometheus that has the same series once for each interval; `ends` are the times of their last scrapes."""

    api: Api
    ends: dict[int, int]

    def opened(self, name: str, interval: int = 60, **chosen: str) -> grafana.Viewer:
        """Open a dashboard with its default settings, just before the next scrape would be due."""
        return grafana.opened(self.api, name, until=self.ends[interval] + interval - 1, **chosen)


def recent(api: Api, seconds: int) -> list[Series]:
    """Return the latest samples of the series that Paceline exports or records."""
    found = api.get("query", query=f'{{__name__=~".*paceline_.*|ALERTS.*"}}[{seconds}s]')["result"]
    return [(each["metric"], [value for _, value in each["values"][-SCRAPES:]]) for each in found]


@contextmanager
def replayed(folder: Path, series: Sequence[Series]) -> Iterator[Replay]:
    """Start a Prometheus in which the samples of each series are one interval apart."""
    ends = {interval: int(time.time()) - APART * index for index, interval in enumerate(INTERVALS, 1)}
    with (folder / "series.txt").open("w") as file:
        for labels, values in series:
            others = ",".join(f"{name}={json.dumps(text)}" for name, text in labels.items() if name != "__name__")
            for interval, end in reversed(ends.items()):
                times = range(end - (len(values) - 1) * interval, end + 1, interval)
                file.writelines(
                    f"{labels['__name__']}{{{others}}} {v} {at}\n" for v, at in zip(values, times, strict=True)
                )
        file.write("# EOF\n")
    load = ["promtool", "tsdb", "create-blocks-from", "--quiet", "--max-block-duration=48h", "openmetrics"]
    subprocess.run([*load, file.name, folder / "data"], check=True)
    with prometheus(folder, {}) as api:
        yield Replay(api, ends)
