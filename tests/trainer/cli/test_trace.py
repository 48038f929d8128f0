"""`paceline trace`: one timeline of all processes."""

import json
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from paceline.cli import trace_command
from paceline.cli.trace_events import TraceAnswer, timeline
from paceline.diagnosis.reports.sources.training_source import PageSource
from paceline_core.errors import SpecError
from paceline_core.modes import MODES
from tests.support.run_builders import a_run, a_status, a_trace, events, serving
from tests.support.runs import command, environment, manifest, write
from tests.support.trainer.runs import script


def merged(*traces: dict[str, Any], **given: Any) -> Any:
    return timeline([TraceAnswer.model_validate(f) for f in traces], "runs/x", **given)


def slices(trace_events: list[dict[str, Any]], process: int) -> list[tuple[str, int, int]]:
    return [(e["name"], e["ts"], e["dur"]) for e in trace_events if e["ph"] == "X" and e["pid"] == process]


def test_clocks_are_aligned_and_time_begins_at_0() -> None:
    trace_events = merged(a_trace("worker-1", offset=-7.5), a_trace("ps-0"), a_trace("worker-0", offset=3.25)).events
    assert slices(trace_events, 1) == [("update 1", 11_000, 1_000), ("update 2", 21_000, 1_000)]
    assert slices(trace_events, 2)[:3] == [("step 1", 0, 10_000), ("forward", 0, 5_000), ("send", 5_000, 5_000)]
    assert slices(trace_events, 3) == slices(trace_events, 2)


def test_replicas_are_named_and_ordered() -> None:
    traces = [a_trace(name) for name in ("worker-10", "worker-2", "ps-1", "ps-0")]
    trace_events = merged(*traces).events
    assert [e["args"]["name"] for e in trace_events if e["name"] == "process_name"] == [
        "ps-0",
        "ps-1",
        "worker-2",
        "worker-10",
    ]
    assert [e["args"]["sort_index"] for e in trace_events if e["name"] == "process_sort_index"] == [1, 2, 3, 4]


def test_arrows_link_each_push_to_its_update() -> None:
    trace = merged(a_trace("ps-0"), a_trace("ps-1"), *(a_trace(f"worker-{w}") for w in range(3)))
    assert trace.arrows == 2 * 2 * 3
    starts = {e["id"]: e for e in trace.events if e["ph"] == "s"}
    ends = {e["id"]: e for e in trace.events if e["ph"] == "f"}
    assert starts.keys() == ends.keys()
    for number, start in starts.items():
        sends = [s for s in slices(trace.events, start["pid"]) if s[0] == "send"]
        assert any(begin <= start["ts"] < begin + dur for _, begin, dur in sends)  # within, not at the end
        assert any(ends[number]["ts"] == ts for name, ts, _ in slices(trace.events, ends[number]["pid"]))
        assert ends[number]["bp"] == "e"
    assert trace.crossed == 0


def test_trace_slices_are_nested_or_disjoint() -> None:
    """Perfetto drops a slice that begins in another one and ends after it."""
    spans = [["forward", 100 + i / 3e6, 100 + (i + 1) / 3e6, i // 4] for i in range(4000)]
    trace_events = merged({"replica": "worker-0", "offset": 0.123456789, "spans": spans, "updates": []}).events
    open_: list[int] = []
    for _, begin, dur in sorted(slices(trace_events, 1), key=lambda s: (s[1], -s[2])):
        while open_ and open_[-1] <= begin:
            open_.pop()
        assert not open_ or begin + dur <= open_[-1]
        open_.append(begin + dur)


def test_backward_arrows_are_omitted_and_counted() -> None:
    trace = merged(a_trace("ps-0", offset=0.0), a_trace("worker-0", begin=101.0))
    assert (trace.arrows, trace.crossed) == (0, 2)
    assert "2 arrows omitted because of clock skew" in trace.summary()


def test_oversized_trace_keeps_the_newest_events() -> None:
    trace = merged(a_trace("worker-0", steps=100), most=20)
    names = [name for name, _, _ in slices(trace.events, 1) if name.startswith("step")]
    assert names == [f"step {s}" for s in range(91, 101)]
    assert min(ts for _, ts, _ in slices(trace.events, 1)) == 0
    assert "older events were dropped" in trace.summary()
    cut = TraceAnswer.model_validate(a_trace("worker-0", steps=100)).newest(21)
    assert {s for _, _, _, s in cut.spans} == set(range(91, 101))  # step 90 is not there whole
    assert "older events were dropped" in timeline([cut], "x").summary()


def test_unresponsive_processes_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    def refuse() -> Any:
        raise SpecError(["it is gone"])

    processes = [
        PageSource("ps-0", lambda: a_trace("ps-0")),
        PageSource("worker-0", refuse),
        PageSource("worker-1", lambda: {"a": 1}),
    ]
    traces, problems = trace_command.collect(processes)
    assert [t.replica for t in traces] == ["ps-0"]
    assert problems[0] == "worker-0: it is gone"
    assert problems[1].startswith("worker-1: returned an invalid trace")


def test_live_trace_is_fetched_and_gzipped(tmp_path: Path, capsys: Any) -> None:
    with serving({"/status": (200, a_status()), "/trace": (200, a_trace("worker-0"))}) as address:
        endpoints = {"status": f"{address}/status", "metrics": {"worker-0": f"{address}/metrics"}}
        a_run(tmp_path / "x", endpoints=endpoints)
        assert cli.main(["trace", str(tmp_path / "x"), "-o", str(tmp_path / "t.json.gz")]) == 0
    assert {e["name"] for e in events(tmp_path / "t.json.gz")} >= {"step 1", "send"}
    assert "ui.perfetto.dev" in capsys.readouterr().out
    a_run(tmp_path / "y", endpoints=endpoints)
    (tmp_path / "y/traces").mkdir()
    (tmp_path / "y/traces/worker-0.json").write_text(json.dumps(a_trace("worker-0")))
    assert cli.main(["trace", str(tmp_path / "y"), "-o", str(tmp_path / "no/t.json")]) == 2
    assert capsys.readouterr().err == f"{tmp_path}/no/t.json: cannot be written: No such file or directory\n"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", MODES)
@pytest.mark.sweep_except("AllReduce")
def test_real_run_is_traced_while_running_and_afterwards(strategy: str, tmp_path: Path, capsys: Any) -> None:
    folder, steps = tmp_path / "run", 150
    document = manifest(["python", "train.py"], strategy=strategy, workers=3, servers=2)
    file = write(tmp_path, script(steps, 0.01), document)
    running = subprocess.Popen(
        [*command(file, folder), "--slow", "worker-1=20ms"],
        cwd=tmp_path,
        env=environment(),
        stdout=subprocess.PIPE,
        text=True,
    )
    assert running.stdout
    limit = time.monotonic() + 60
    while top_json(folder, capsys).get("status", {}).get("version", 0) < 60:
        assert time.monotonic() < limit, running.stdout.read()
        time.sleep(0.1)
    assert top_json(folder, capsys)["phase"] == "Running"
    assert cli.main(["trace", str(folder), "-o", str(tmp_path / "early.json")]) == 0
    assert check_trace(events(tmp_path / "early.json"), strategy, is_live=True) < steps
    output, _ = running.communicate(timeout=100)
    assert f"paceline report {folder}" in output
    assert top_json(folder, capsys)["phase"] == "Succeeded"
    assert cli.main(["trace", str(folder)]) == 0
    assert check_trace(events(folder / "trace.json"), strategy) == steps


def top_json(folder: Path, capsys: Any) -> dict[str, Any]:
    """Return the JSON output of `paceline top`, or nothing before the run has started."""
    capsys.readouterr()
    if not (folder / "endpoints.json").exists() or cli.main(["top", str(folder), "-o", "json"]):
        return {}
    return {k: v for k, v in json.loads(capsys.readouterr().out).items() if v is not None}


def traced_pushes(trace_events, names):
    """Count the applied pushes whose step is in the trace. A live worker records its steps only twice a second."""
    steps = {(names[e["pid"]], f"step {e['args']['step']}") for e in trace_events if e.get("cat") == "step"}
    updates = (e["args"] for e in trace_events if e.get("cat") == "update")
    return sum((name, str(push).partition(",")[0]) in steps for update in updates for name, push in update.items())


def check_trace(trace_events: list[dict[str, Any]], strategy: str, is_live: bool = False) -> int:
    """Check that the trace is consistent, and return its last step."""
    names = {e["pid"]: e["args"]["name"] for e in trace_events if e["name"] == "process_name"}
    servers = ["coordinator-0"] if MODES[strategy].ring else ["ps-0", "ps-1"]
    assert list(names.values()) == [*servers, "worker-0", "worker-1", "worker-2"]
    assert min(e["ts"] for e in trace_events if "ts" in e) == 0
    last = max(e["args"]["step"] for e in trace_events if e.get("cat") == "step")
    if MODES[strategy].ring:
        assert not [e for e in trace_events if e["ph"] == "s"]
        return last
    updates = [e for e in trace_events if e.get("cat") == "update"]
    pushes, knobs = [len(e["args"]) - 1 for e in updates], MODES[strategy].knobs
    assert max(pushes) == (knobs.quorum or 3)
    assert knobs.quorum not in (None, 1) or min(pushes) == max(pushes), "other quorums shrink when workers leave"
    arrows = [e for e in trace_events if e["ph"] == "s"]
    traced = traced_pushes(trace_events, names)
    assert is_live or traced == sum(pushes)
    assert len(arrows) > 0.9 * traced  # An arrow is left out if clock skew would point it back in time.
    late = {"worker-1"} if knobs.rejects_late else set()  # its gradients may all have come too late so far
    assert {names[e["pid"]] for e in arrows} | late == {"worker-0", "worker-1", "worker-2"}
    return last
