"""Checks of what Grafana's library shows, for both local trainings and those in a cluster."""

import re

from tests.observability.grafana import PANELS, Viewer

NUMBER = r"-?[\d.]+(e[-+]\d+)?"
UNITS = {"s": r" (ns|µs|ms|s|mins?|hours?)", "percentunit": "%", "none": "", "": ""}


def tables_and_stats_are_plain(viewer: Viewer) -> None:
    """Check that no cell or gap holds a sentence, and that each figure has its label and its unit."""
    for title in viewer.panels:
        panel, shown = PANELS[viewer.dashboard.name, title], viewer.panel(title)
        assert {field.gap for field in shown.fields} <= {"-"}, title
        if panel.kind == "table" and shown.rows:
            assert [field.name for field in shown.fields if field.name[0].islower() or "Value" in field.name] == []
            assert [text for row in shown.rows for text in row.values() if len(text.split()) > 2] == [], title
            for target in (target for target in panel.targets if target.legend):
                pattern = f"-|{NUMBER}{UNITS[target.unit]}"
                assert all(re.fullmatch(pattern, row[target.legend]) for row in shown.rows), (target.legend, shown.rows)
        elif panel.kind == "stat" and not shown.fields:
            assert shown.texts == [panel.presence.otherwise], title
        elif panel.kind == "stat" and panel.unit in UNITS:
            label = r"[A-Za-z\d].* " if any(target.legend for target in panel.targets) else ""
            assert all(re.fullmatch(label + NUMBER + UNITS[panel.unit], text) for text in shown.texts), shown.texts
        elif panel.kind == "timeseries":
            assert [name for name in shown.curves if re.search(r"^Value|[{$]|^\W|\s$", name)] == [], title


def first_screen_names(viewer: Viewer, slow: str, workers: int = 4) -> dict[str, float]:
    """Check that the first screen names the slow worker and draws each one's latency, and return the last latencies."""
    assert {"Slow worker", "Gradient latency"} <= set(viewer.first_screen)
    (text,) = viewer.panel("Slow worker").texts
    assert re.fullmatch(rf"worker {slow} (\(\w+\) costs|is slower by) {NUMBER}%", text), text
    curves = viewer.panel("Gradient latency").curves
    assert sorted(curves) == [f"worker {worker}" for worker in range(workers)]
    return {name.removeprefix("worker "): curve[-1][1] for name, curve in curves.items()}


def dashboard_links(viewer: Viewer) -> list[Viewer]:
    """Open each dashboard to which this one links: at its top, and in every cell of its tables."""
    urls = [link["url"] for link in viewer.dashboard.json()["links"]]
    opened = [viewer.follow(url) for url in urls if url.startswith("/d/")]
    for table in (viewer.panel(title) for title, panel in viewer.panels.items() if panel["type"] == "table"):
        links = [(field.name, url) for field in table.fields for url in field.links if url.startswith("/d/")]
        opened += [viewer.follow(url, row[heading], row) for heading, url in links for row in table.rows]
    return opened
