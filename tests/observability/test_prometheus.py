"""Dashboard queries, rules and straggler attribution for real trainings, through a real Prometheus."""

import subprocess
import urllib.request
from collections.abc import Iterator
from itertools import pairwise

import pytest
import yaml

from charts.dashboards.queries import NO_MODE, Presence, filled
from tests.cluster.conftest import wait_for
from tests.observability import checks, grafana
from tests.observability.conftest import RUNS, Watched
from tests.observability.replay import INTERVALS, SCRAPES, Replay, recent, replayed
from tests.observability.runs import LATE, PAUSE, SLOW, TABLE_ROWS, WORKERS
from tests.support.charts_chart import CHART

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
MODES = {plan.name: plan.mode for plan in RUNS}
each_training = pytest.mark.parametrize("name", MODES)
GROUPS = yaml.safe_load((CHART / "rules/paceline.yaml").read_text())["groups"]
RECORDED = {rule["record"]: rule["expr"] for group in GROUPS for rule in group["rules"] if "record" in rule}
ALERTS = {rule["alert"]: rule["expr"] for group in GROUPS for rule in group["rules"] if "alert" in rule}
EVERY = frozenset(MODES.values())
ROUNDS, SERVERS = EVERY - {"Asynchronous"}, EVERY - {"AllReduce"}
# In which modes a training without an operator has a recorded series, if not in all.
RECORDED_IN = {
    "training_worker:paceline_lag_share:ratio5m": ROUNDS,
    "training_worker:paceline_lag_per_round_seconds:mean5m": ROUNDS,
    "training:paceline_round_duration_seconds:mean5m": ROUNDS,
    "training:paceline_gradient_staleness_steps:p99_5m": SERVERS,
    "training_server:paceline_apply:ratio5m": SERVERS,
    "training:paceline_stale_gradients:ratio5m": NO_MODE,  # only when something was rejected
    "training_phase:paceline_training_phase:min15m": NO_MODE,  # all below are about what the operator exports
    "training_reason:paceline_training_reason:top5m": NO_MODE,
    "training_role_reason:paceline_training_restarts_total:max": NO_MODE,
    "training_role_reason:paceline_training_restarts:increase1h": NO_MODE,
}


def local(presence: Presence) -> bool:
    """Return True if the query has data for some training without an operator."""
    return bool(presence.modes) and presence is not Presence.OPERATOR


def recorded_for(record: str) -> set[str]:
    """Return the trainings that have a recorded series."""
    return {name for name, mode in MODES.items() if mode in RECORDED_IN.get(record, EVERY)}


def applying_to(name: str) -> grafana.Wanted:
    """Return the test for the queries that must have data for a training."""
    (plan,) = (plan for plan in RUNS if plan.name == name)
    special = {
        Presence.STRAGGLER: bool(plan.slow) and plan.mode in ROUNDS,
        Presence.SLOW: bool(plan.slow) and plan.mode not in ROUNDS,
        Presence.SAVES: "checkpoint" in plan.more,
        Presence.TABLES: plan.has_table,
        Presence.PULLS: plan.has_table,
    }
    return lambda presence: (plan.mode in presence.modes and local(presence)) or special.get(presence, False)


def in_fleet(presence: Presence) -> bool:
    return local(presence) or presence is Presence.STRAGGLER


@pytest.fixture(scope="module")
def replay(watched: Watched, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replay]:
    """The trainings' series at real scrape intervals, from the moment at which all have appeared."""
    for name in MODES:
        grafana.until_answered(lambda name=name: watched.dashboard(name).unanswered(applying_to(name)))
    with replayed(tmp_path_factory.mktemp("replay"), recent(watched.prometheus, SCRAPES)) as started:
        yield started


@pytest.mark.parametrize("interval", INTERVALS)
def test_every_applicable_query_has_data_at_real_scrape_intervals(replay: Replay, interval: int) -> None:
    for name in MODES:
        assert replay.opened("training", interval, training=name).unanswered(applying_to(name)) == []
    assert replay.opened("fleet", interval).unanswered(in_fleet) == []
    assert replay.opened("operator", interval).unanswered(lambda _: False) == []
    for record, expr in RECORDED.items():
        trainings = {labels["training"] for labels, _ in replay.api.ask(expr, replay.ends[interval])}
        assert trainings == recorded_for(record), record
    for curve in replay.opened("training", interval, training="ring").panel("Gradient latency").curves.values():
        assert {later - earlier for (earlier, _), (later, _) in pairwise(curve)} == {40}, "a graph has no gaps"


@each_training
def test_training_dashboard_has_plain_cells_and_labelled_figures(replay: Replay, name: str) -> None:
    checks.tables_and_stats_are_plain(replay.opened("training", training=name))


def test_fleet_dashboard_lists_local_trainings(replay: Replay) -> None:
    fleet = replay.opened("fleet")
    checks.tables_and_stats_are_plain(fleet)
    costs = {row["Training"]: row["Cost of the straggler"] for row in fleet.panel("Trainings").rows}
    assert {name for name in MODES if costs[name] != "-"} == {"waits", "ring"}


@pytest.mark.parametrize("name", ["waits", "async", "ring"])
def test_first_screen_names_the_slow_worker_and_draws_every_latency(replay: Replay, name: str) -> None:
    latencies = checks.first_screen_names(replay.opened("training", training=name), SLOW)
    if MODES[name] in ROUNDS:
        assert min(latencies, key=latencies.get) == SLOW, "the description says so"


@pytest.mark.parametrize("name", ["clean", "clean-ring"])
def test_first_screen_of_a_healthy_training_names_nobody(replay: Replay, name: str) -> None:
    page = replay.opened("training", training=name)
    texts = [page.panel(title).texts for title in ("Phase", "Warnings", "Slow worker")]
    assert texts == [["Running"], ["None reported"], ["None found"]]
    assert {row["Cost"] for row in page.panel("Who makes the others wait").rows} == {"-"}


def test_every_rule_is_healthy(watched: Watched) -> None:
    def rules() -> list[dict[str, str]]:
        loaded = [rule for group in watched.prometheus.get("rules")["groups"] for rule in group["rules"]]
        return [] if any(rule["health"] == "unknown" for rule in loaded) else loaded

    evaluated = wait_for(rules, "all rules to be evaluated")
    assert {rule["name"] for rule in evaluated} == {*RECORDED, *ALERTS}
    assert [rule for rule in evaluated if (rule["health"], rule.get("lastError", "")) != ("ok", "")] == []


@pytest.mark.parametrize("record", RECORDED)
def test_recording_rule_covers_every_applicable_training(watched: Watched, record: str) -> None:
    wanted = recorded_for(record)
    about = lambda expr: {labels["training"] for labels, _ in watched.prometheus.ask(expr)}  # noqa: E731
    wait_for(lambda: about(record) == wanted, f"{record} of {wanted}")
    assert about(RECORDED[record]) == wanted


@pytest.mark.parametrize("alert", ALERTS)
def test_only_the_straggler_alert_fires(watched: Watched, alert: str) -> None:
    slow = {("waits", SLOW), ("ring", SLOW)} if alert == "PacelineWorkerStraggling" else set()
    about = lambda: {(labels["training"], labels.get("worker")) for labels, _ in watched.prometheus.ask(ALERTS[alert])}  # noqa: E731
    wait_for(lambda: about() == slow, f"{alert} to be about {slow or 'nobody'}")


def test_straggler_alert_names_the_worker(watched: Watched) -> None:
    alerts = lambda: watched.prometheus.get("alerts")["alerts"]  # noqa: E731
    wait_for(lambda: len(alerts()) == 2, "both alerts")
    summaries = {alert["labels"]["training"]: alert["annotations"]["summary"] for alert in alerts()}
    for name in ("waits", "ring"):
        assert summaries[name].startswith(f"Worker {SLOW} of local/{name} causes"), summaries
        assert "late in each round of" in summaries[name], summaries


@pytest.mark.parametrize(("name", "cause"), [("waits", "compute"), ("ring", "data")])
def test_dashboard_lists_the_straggler_first_with_its_cause(watched: Watched, name: str, cause: str) -> None:
    page, table = watched.dashboard(name), "Who makes the others wait"
    worker, share, _ = page.shown(table, "Share of all waiting")[0]
    assert worker == SLOW
    assert share > 0.8
    worker, lag, _ = page.shown(table, "Lag per round")[0]
    assert worker == SLOW
    assert lag == pytest.approx(LATE, rel=0.3)
    ((worker, cost, labels),) = page.shown(table, "Cost")
    assert (worker, labels["cause"]) == (SLOW, cause)
    assert cost == pytest.approx(LATE / (PAUSE + LATE), rel=0.3)
    assert cause in [labels["cause"] for _, _, labels in page.shown("Cost by cause")]
    assert page.values["worker"] == SLOW, "the choice of a worker begins with the slowest"
    assert page.values["typical"] != SLOW
    assert page.values["lagging"].split("|")[0] == SLOW


def test_asynchronous_slow_worker_is_shown_slow_and_stale(watched: Watched) -> None:
    page = watched.dashboard("async")
    (worker, own, _), (_, others, _), *_ = page.shown("Own seconds per step")
    assert worker == SLOW
    assert own - others == pytest.approx(LATE, rel=0.3)
    (worker, staleness, _), (_, others, _), *_ = page.shown("Staleness by worker", "worker {{worker}}")
    assert worker == SLOW
    assert staleness > 1.5 * others
    assert page.values["worker"] == SLOW
    assert page.shown("Who makes the others wait", "Cost") == []


def test_table_metrics_count_one_pull_and_its_distinct_rows_per_step(watched: Watched) -> None:
    def by(label: str, expr: str) -> dict[str, float]:
        return {labels[label]: value for labels, value in watched.prometheus.ask(expr)}

    # A scrape can fall inside a step, and a worker counts its steps a little later.
    pulls = by("worker", "paceline_worker_pull_latency_seconds_count / on (instance) group_left paceline_worker_step")
    assert pulls == pytest.approx({str(worker): 1 for worker in range(WORKERS)}, rel=0.15)
    per_update = "/ on (instance) group_left paceline_server_model_version"
    pulls = by("server", f"paceline_server_pull_seconds_count {per_update}")
    assert pulls == pytest.approx(dict.fromkeys(TABLE_ROWS, WORKERS), rel=0.05)
    for direction in ("pulled", "pushed"):
        rows = by("server", f'paceline_server_table_rows_total{{direction="{direction}"}} {per_update}')
        assert rows == pytest.approx({server: WORKERS * count for server, count in TABLE_ROWS.items()}, rel=0.05)
    exported = '{__name__=~"paceline_.*_(pull|table)_.*"}'
    assert {labels["training"] for labels, _ in watched.prometheus.ask(exported)} == {"clean"}


def test_dashboard_shows_pull_latency_rows_and_load(watched: Watched) -> None:
    page = watched.dashboard("clean")
    ((_, latency, _),) = page.shown("Pull latency", "mean")
    assert latency > 0
    rows = {(labels["server"], labels["direction"]): value for _, value, labels in page.shown("Rows per second")}
    for direction in ("pulled", "pushed"):
        assert rows["0", direction] / rows["1", direction] == pytest.approx(TABLE_ROWS["0"] / TABLE_ROWS["1"], rel=0.15)
    targets = [grafana.PANELS["training", title].targets[0] for title in ("Load by server", "Time spent updating")]
    load, updating = (filled(target.expr, **page.values) for target in targets)
    assert {labels["server"] for labels, _ in watched.prometheus.ask(f"{load} > {updating}")} == {*TABLE_ROWS}


def test_healthy_training_has_no_straggler(watched: Watched) -> None:
    ever = 'max_over_time(paceline_server_straggler_cost_ratio{training="clean"}[1h])'
    rounds = 'paceline_server_round_duration_seconds_count{training="clean"} > 200'
    wait_for(lambda: watched.prometheus.ask(rounds), "rounds enough for a verdict")
    assert watched.prometheus.ask(ever) == []
    assert watched.dashboard("clean").shown("Who makes the others wait", "Cost") == []


def test_every_process_is_scraped(watched: Watched) -> None:
    processes = sum(plan.servers + plan.workers for plan in RUNS)
    wait_for(lambda: watched.prometheus.all_up(processes), "every target to be up")


@pytest.mark.parametrize(
    ("name", "process"), [("clean", "ps-1"), ("waits", "worker-0"), ("async", "ps-0"), ("ring", "coordinator-0")]
)
def test_process_metrics_pass_promtool(watched: Watched, name: str, process: str) -> None:
    with urllib.request.urlopen(watched.trainings[name].metrics[process], timeout=10) as answer:
        page = answer.read()
    done = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")
