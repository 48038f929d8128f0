"""An in-cluster Prometheus, set up as documented, finds every process and shows the straggler."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from charts.dashboards.queries import Presence
from tests.cluster import monitoring
from tests.cluster.conftest import (
    OWN_ONLY,
    ROOT,
    SETTINGS,
    SYSTEM,
    Trainings,
    checkpoint_volume,
    container_of,
    images,
    in_image,
    inside,
    install,
    kubectl,
    operator_pods,
    temporary_namespace,
    training,
    wait_for,
)
from tests.observability import browser, checks, grafana
from tests.observability.drawing import PICTURES, Page
from tests.observability.prometheus import Api
from tests.observability.replay import INTERVALS, SCRAPES, Replay, recent, replayed
from tests.observability.runs import SLOW, SLOW_BY_ITSELF, WORKERS, script
from tests.support.charts_chart import CHART
from tests.support.charts_monitoring import snippet

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.exclusive, OWN_ONLY]
MODES = {"waits": "Synchronous", "ring": "AllReduce"}  # tests/observability has the other modes.
PLACE = ("namespace", "pod", "node")
GROUPS = yaml.safe_load((CHART / "rules/paceline.yaml").read_text())["groups"]
RECORDED = {rule["record"] for group in GROUPS for rule in group["rules"] if "record" in rule}
UNSEEN = {  # only when something went wrong, or after 15 minutes
    "training:paceline_stale_gradients:ratio5m",
    "training_phase:paceline_training_phase:min15m",
    "training_role_reason:paceline_training_restarts_total:max",
    "training_role_reason:paceline_training_restarts:increase1h",
}


@dataclass(frozen=True)
class Watched:
    """A Prometheus, and the trainings that it watches since a Unix time."""

    api: Api
    trainings: Trainings
    since: float

    def training(self, name: str) -> grafana.Viewer:
        """The dashboard of one of them."""
        return grafana.opened(self.api, "training", namespace=self.trainings.namespace, training=name, resolution="15s")


@pytest.fixture(scope="module")
def watched(cluster: None) -> Iterator[Watched]:
    """Start a training with a slow worker in each topology, and the documented monitoring.

    The one with parameter servers has an image without Paceline.
    """
    monitoring.load_image()
    images("stock")
    since = time.time()
    try:
        with temporary_namespace("monitoring") as trainings:
            for name, mode in MODES.items():
                manifest = training(name, ["python", "-c", script(SLOW_BY_ITSELF)], WORKERS, strategy=mode)
                if mode != "AllReduce":
                    in_image(manifest)["spec"]["injectPaceline"] = "Always"
                trainings.apply(manifest)
            wait_for(lambda: all(trainings.pods(name) for name in MODES), "pods")
            install(SETTINGS | snippet("values", "metrics.from"))
            wait_for(lambda: all(_steps(trainings, name) > 20 for name in MODES), "all trainings to make steps", 600)
            with monitoring.prometheus() as api:
                yield Watched(api, trainings, since)
    finally:
        install(SETTINGS)


def _steps(trainings: Trainings, name: str) -> int:
    return int(trainings.status(name).get("step") or 0)


def labels_of(pod: dict[str, Any]) -> tuple[str, ...]:
    return pod["metadata"]["namespace"], pod["metadata"]["name"], pod["spec"]["nodeName"]


def test_chart_upgrade_opens_network_policy_to_prometheus(watched: Watched) -> None:
    peers = ("get", "networkpolicy", "waits", "-o", "jsonpath={.spec.ingress[1].from}")
    wait_for(lambda: "prometheus" in watched.trainings.kubectl(*peers), "the new peer")


def test_operator_metrics_pass_promtool(watched: Watched) -> None:
    (pod,) = operator_pods()
    page = kubectl("get", "--raw", f"/api/v1/namespaces/{SYSTEM}/pods/{pod['metadata']['name']}:8080/proxy/metrics")
    assert 'training="waits"' in page
    done = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_every_process_is_scraped_with_pod_and_node_labels(watched: Watched) -> None:
    wanted = {labels_of(pod) for name in MODES for pod in watched.trainings.pods(name)}
    assert len(wanted) == len(MODES) * (WORKERS + 1)

    def seen() -> set[tuple[str, ...]]:
        up = watched.api.ask(f'up{{job="paceline-training",namespace="{watched.trainings.namespace}"}} == 1')
        assert all(set(labels) == {"__name__", "instance", "job", *PLACE} for labels, _ in up)
        return {tuple(labels[name] for name in PLACE) for labels, _ in up}

    wait_for(lambda: seen() == wanted, "every process to be scraped")


def test_operator_is_scraped(watched: Watched) -> None:
    ((labels, up),) = wait_for(lambda: watched.api.ask('up{job="paceline-operator"} == 1'), "the operator")
    assert up == 1
    assert labels["namespace"] == SYSTEM
    assert labels["pod"].startswith("paceline-")


def test_operator_series_carry_the_trainings_namespace(watched: Watched) -> None:
    def running() -> set[str]:
        samples = watched.api.ask('paceline_training_phase{job="paceline-operator",phase="Running"} == 1')
        return {labels["training"] for labels, _ in samples if labels["namespace"] == watched.trainings.namespace}

    wait_for(lambda: running() == set(MODES), "the operator's series of every training")
    assert watched.api.ask('{exported_namespace!=""}') == []


def missing(viewer: grafana.Viewer) -> list[str]:
    """Return the queries that apply to a dashboard's trainings, and have no data."""
    modes = {MODES[viewer.values["training"]]} if "training" in viewer.values else set(MODES.values())
    return viewer.unanswered(lambda presence: bool(modes & presence.modes) or presence is Presence.STRAGGLER)


@pytest.fixture(scope="module")
def replay(watched: Watched, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replay]:
    """The cluster's series at real scrape intervals, from the moment at which all have appeared."""
    for name in MODES:
        grafana.until_answered(lambda name=name: missing(watched.training(name)))
    for name in ("fleet", "operator"):
        grafana.until_answered(lambda name=name: missing(grafana.opened(watched.api, name, resolution="15s")))

    def has_goodput_samples() -> bool:
        """The goodput appears last, so its series may have only just begun."""
        series = recent(watched.api, 2 * SCRAPES)
        return all(len(values) >= 3 for labels, values in series if labels["__name__"].endswith(":ratio1h"))

    wait_for(has_goodput_samples, "a few samples of the goodput")
    with replayed(tmp_path_factory.mktemp("replay"), recent(watched.api, 2 * SCRAPES)) as started:
        yield started


def every_view(replay: Replay, namespace: str, interval: int = 60) -> list[grafana.Viewer]:
    trainings = [replay.opened("training", interval, namespace=namespace, training=name) for name in MODES]
    return [*trainings, replay.opened("fleet", interval, namespace=namespace), replay.opened("operator", interval)]


@pytest.mark.parametrize("interval", INTERVALS)
def test_every_applicable_query_has_data_at_real_scrape_intervals(
    watched: Watched, replay: Replay, interval: int
) -> None:
    assert [
        query for view in every_view(replay, watched.trainings.namespace, interval) for query in missing(view)
    ] == []


def test_dashboards_have_plain_cells_and_links_that_lead_to_data(watched: Watched, replay: Replay) -> None:
    _, *views = every_view(replay, watched.trainings.namespace)
    for view in views:
        checks.tables_and_stats_are_plain(view)
        linked = checks.dashboard_links(view)
        assert {each.dashboard.name for each in [view, *linked]} == {"training", "fleet", "operator"}
        # A link without a training opens the first, which may be that of an earlier test.
        ours = [each for each in linked if each.values.get("training", "ring") in MODES]
        assert [query for each in ours for query in missing(each)] == []


@pytest.mark.parametrize("name", MODES)
def test_dashboard_lists_the_straggler_first_with_its_node(watched: Watched, replay: Replay, name: str) -> None:
    page, table = replay.opened("training", training=name), "Who makes the others wait"
    worker, share, _ = page.shown(table, "Share of all waiting")[0]
    assert worker == SLOW
    assert share > 0.8
    ((worker, _, labels),) = page.shown(table, "Cost")
    assert (worker, labels["cause"]) == (SLOW, "compute")
    nodes = {row["Worker"]: row["Node"] for row in page.panel(table).rows}
    (pod,) = [p for p in watched.trainings.pods(name) if p["metadata"]["name"] == f"{name}-worker-{SLOW}"]
    assert nodes[SLOW] == pod["spec"]["nodeName"]


@browser.NEEDED
@pytest.mark.parametrize("name", ["fleet", "operator"])
def test_fleet_and_operator_dashboards_render(watched: Watched, name: str, tmp_path: Path) -> None:
    picture = Path(PICTURES or tmp_path, f"dashboard-{name}.png")
    now = time.time()
    Page(grafana.opened(watched.api, name, round(now - watched.since), now, resolution="2s")).picture(picture)
    assert picture.stat().st_size > 50_000


def paceline(*arguments: str) -> str:
    """Run the CLI and return its output."""
    done = subprocess.run(
        inside(str(ROOT / ".venv/bin/paceline"), *arguments), capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("name", MODES)
def test_top_and_trace_work_without_prometheus(watched: Watched, name: str, tmp_path: Path) -> None:
    where = (name, "-n", watched.trainings.namespace)
    page = paceline("top", *where)
    assert f"worker-{SLOW} makes the others wait" in page, page
    status = json.loads(paceline("top", *where, "-o", "json"))["status"]
    verdicts = {w["worker"]: w["verdicts"] for w in status["workers"] if w["verdicts"]}
    assert list(verdicts) == [int(SLOW)]
    assert verdicts[int(SLOW)][0] == "makes the others wait"
    file = tmp_path / "trace.json"
    assert f"{WORKERS + 1} processes" in paceline("trace", *where, "-o", str(file))
    assert json.loads(file.read_text())["traceEvents"]


def test_top_web_serves_the_page_through_a_port_forward(watched: Watched) -> None:
    where = ("waits", "-n", watched.trainings.namespace)
    command = inside(str(ROOT / ".venv/bin/paceline"), "top", "--web", *where)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as forwarding:
        assert forwarding.stdout is not None
        try:
            _, address, *_ = forwarding.stdout.readline().split()
            ask = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1], timeout=30).read().decode())"
            page = subprocess.check_output(inside(sys.executable, "-c", ask, address), text=True, timeout=60)
        finally:
            os.killpg(forwarding.pid, signal.SIGINT)
        assert f"worker-{SLOW} makes the others wait" in page


ASKS_FOR_THE_END = """
import contextlib, sys, time, urllib.request
page = ""
while not page:
    with contextlib.suppress(OSError):
        page = urllib.request.urlopen(sys.argv[1] + "ended", timeout=5).read().decode()
    time.sleep(1)
print(page)
"""


@pytest.mark.sweep
def test_top_web_gives_an_open_page_the_end_of_the_training(trainings) -> None:
    script = COMPUTES.replace("while True:", "for _ in range(250):")
    trainings.apply(training("ends", ["python", "-c", script], workers=1))
    wait_for(lambda: trainings.status("ends").get("step"), "its first steps")
    command = inside(sys.executable, "-P", "-m", "paceline.cli", "top", "--web", "ends", "-n", trainings.namespace)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as forwarding:
        _, address, *_ = forwarding.stdout.readline().split()
        page = subprocess.check_output(inside(sys.executable, "-c", ASKS_FOR_THE_END, address), text=True, timeout=180)
        assert "has ended: Succeeded" in forwarding.stdout.read()
    assert "<p>Succeeded.</p>" in page


def test_rules_are_healthy_and_record_series(watched: Watched) -> None:
    rules = [rule for group in watched.api.get("rules")["groups"] for rule in group["rules"]]
    assert [rule for rule in rules if rule["health"] != "ok"] == []
    samples_of = lambda record: watched.api.ask(f'{record}{{namespace="{watched.trainings.namespace}"}}')  # noqa: E731
    assert {record for record in RECORDED if not samples_of(record)} <= UNSEEN


COMPUTES = """
import time, torch, paceline
model = torch.nn.Linear(2, 2)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.0))
while True:
    loss = model(torch.ones(2)).sum()
    until = time.thread_time() + 0.015
    while time.thread_time() < until:
        pass
    time.sleep(0.05)
    loss.backward()
    optimizer.step()
"""


def test_pod_under_a_tight_cpu_limit_is_named_with_that_evidence(watched: Watched) -> None:
    """This must follow all tests that need the fixture's trainings, because it deletes them to free the CPUs."""
    trainings = watched.trainings
    trainings.kubectl("delete", "dt", *MODES, "--wait=false")
    manifest = training("throttled", ["python", "-c", COMPUTES], workers=2, strategy="AllReduce")
    manifest["spec"]["workers"]["processesPerReplica"] = 2
    container_of(manifest)["resources"] = {"requests": {"cpu": "100m"}, "limits": {"cpu": "2"}}
    trainings.apply(manifest)
    wait_for(lambda: _steps(trainings, "throttled"), "the first steps", 600)
    limit = {"spec": {"containers": [{"name": "trainer", "resources": {"limits": {"cpu": "100m"}}}]}}
    trainings.kubectl("patch", "pod", "throttled-worker-1", "--subresource", "resize", "-p", json.dumps(limit))

    def finding() -> dict[str, Any] | None:
        findings = trainings.status("throttled").get("findings", ())
        return next((f for f in findings if f["cause"] == "compute" and "CPU limit" in f["evidence"]), None)

    wait_for(lambda: (finding() or {}).get("workers") == "worker-2 and worker-3", "both processes to be named", 300)
    named = wait_for(finding, "the finding")
    assert named["node"] == trainings.pods("throttled")[0]["spec"]["nodeName"]
    assert "Raise the pod's CPU limit" in named["advice"]

    def seen(metric: str, label: str) -> set[str]:
        return {labels[label] for labels, _ in watched.api.ask(f'{metric}{{training="throttled"}} > 0.25')}

    wait_for(lambda: seen("paceline_worker_cpu_throttled_ratio", "worker") == {"2", "3"}, "their throttling")
    wait_for(lambda: "compute" in seen("paceline_server_slowdown_cost_ratio", "cause"), "the cost")
    wait_for(lambda: seen("paceline_server_straggler_cost_ratio", "worker") & {"2", "3"}, "the straggler")


LEAKS = """
import time, torch, paceline
model = torch.nn.Linear(2, 500)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.0))
outputs = []
while True:
    outputs.append(model(torch.ones(1000, 2)))  # 2 MB
    outputs[-1].sum().backward()
    optimizer.step()
    time.sleep(0.1)
"""


def test_memory_leak_gets_a_warning_and_explains_the_oom_kill(watched: Watched, trainings: Trainings) -> None:
    watched.trainings.kubectl("delete", "dt", "--all", "--wait=false")  # This frees the CPUs.
    manifest = training("leaks", ["python", "-c", LEAKS], strategy="AllReduce", backoffLimit=0)
    container_of(manifest)["resources"] = {"limits": {"memory": "1Gi"}}
    trainings.apply(manifest)
    query = 'paceline_server_worker_memory_left_seconds{training="leaks",worker="0",part="process"} > 0'
    wait_for(lambda: watched.api.ask(query), "the growth", 300)
    assert trainings.status("leaks")["phase"] == "Running"
    assert trainings.wait("leaks")["reason"] == "OutOfMemory"
    described = " ".join(trainings.kubectl("describe", "dt", "leaks").split())
    assert "worker-0 may run out of memory in" in described
    assert "was killed: the training process's memory grew steadily by" in described
    assert "more memory" not in described


def test_prometheus_logs_no_permission_errors(watched: Watched) -> None:
    assert "forbidden" not in kubectl("logs", "-n", monitoring.NAMESPACE, monitoring.NAME)


UNMODIFIED = """
import time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
while True:
    model(torch.randn(2)).sum().backward()
    dist.all_reduce(model.weight.grad)
    optimizer.step()
    time.sleep(0.2 * dist.get_rank())
"""


def test_prometheus_names_the_slow_rank_of_an_observed_job(watched: Watched, trainings: Trainings) -> None:
    watched.trainings.kubectl("delete", "dt", "--all", "--wait=false")  # This frees the CPUs.
    _, service, job = yaml.safe_load_all((ROOT / "manifests/observed-job.yaml").read_text())
    pod = job["spec"]["template"]["spec"]
    pod["volumes"][0]["persistentVolumeClaim"]["claimName"] = "checkpoints"
    (container,) = pod["containers"]
    launcher = container["command"].index("torchrun")  # The tests' image has torch, but not its programs.
    container["command"][launcher : launcher + 1] = "python", "-m", "torch.distributed.run"
    container["args"] = ["--no-python", "python", "-c", UNMODIFIED]
    with checkpoint_volume(trainings) as folder:
        trainings.apply(yaml.safe_dump_all([service, job]))
        query = 'paceline_server_straggler_cost_ratio{training="observed",cause="between_steps"} > 0.5'
        ((labels, _),) = wait_for(lambda: watched.api.ask(query), "the straggler", 300)
        assert labels["worker"] == "1"
        query = 'paceline_worker_gradient_latency_seconds_count{training="observed",worker="1"}'
        ((labels, _),) = wait_for(lambda: watched.api.ask(query), "its gradient latency")
        assert labels["pod"].startswith("observed-1-")
        observed = Watched(watched.api, trainings, watched.since)
        table = "Who makes the others wait", "Share of all waiting"
        wait_for(lambda: watched.api.ask('training_worker:paceline_lag_share:ratio5m{training="observed"}'), "its lag")
        assert wait_for(lambda: observed.training("observed").shown(*table), "the dashboard")[0][0] == "1"
        wait_for(lambda: "worker-1 makes the others wait" in paceline("top", f"{folder}/observed"), "the folder")


# Two ranks for each pod, from one import of torch. Rank 3 is slow, and the second start ends when it is told to.
OWN_RANKS = """
import os, pathlib, time, torch, torch._dynamo, torch.distributed as dist
def main(index):
    rank = 2 * int(os.environ["PET_NODE_RANK"]) + index
    dist.init_process_group("gloo", rank=rank, world_size=4)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    ends = torch.zeros(1)
    while not ends:
        model(torch.randn(2)).sum().backward()
        ends += pathlib.Path("/tmp/finish").exists()
        dist.all_reduce(ends)
        optimizer.step()
        time.sleep(0.2 * (rank == 3))
torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
"""


def test_command_is_measured_and_restarts_in_place_after_a_lost_pod(watched: Watched, trainings: Trainings) -> None:
    watched.trainings.kubectl("delete", "dt", "--all", "--wait=false")  # This frees the CPUs.
    shell = 'PYTHONPATH=.:/opt/links python -c "$0" | cat'  # The tests' image keeps torch in /opt/links.
    manifest = training("own", ["sh", "-c", shell, OWN_RANKS], workers=2, strategy="AllReduce", backoffLimit=0)
    manifest["spec"]["workers"]["launcher"] = "Command"
    trainings.apply(manifest)
    assert wait_for(lambda: trainings.status("own").get("slowestWorker"), "the straggler", 300) == "worker-3"
    assert trainings.status("own")["ranks"] == 4
    query = 'paceline_worker_gradient_latency_seconds_count{training="own"} > 0'
    expected = {(str(rank), f"own-worker-{rank // 2}") for rank in range(4)}
    wait_for(lambda: {(each["worker"], each["pod"]) for each, _ in watched.api.ask(query)} == expected, "all ranks")
    page = lambda: grafana.opened(watched.api, "training", 60, training="own", resolution="2s")  # noqa: E731
    wait_for(lambda: len(page().panel("Gradient latency").curves) == 4 and page().panel("Slow worker").fields, "graphs")
    checks.first_screen_names(page(), "3")
    assert "worker-3 makes the others wait" in paceline("top", "own", "-n", trainings.namespace)
    assert "worker-3" in paceline("stacks", "own", "-n", trainings.namespace)

    kept = trainings.pods("own", "worker")[1]["metadata"]["uid"]
    trainings.kubectl("delete", "pod", "own-worker-0", "--wait=false")
    trainings.until("own", attempt=1, reason="Training")
    trainings.kubectl("exec", "own-worker-1", "--", "touch", "/tmp/finish")
    status = trainings.wait("own")
    assert (status["phase"], status["restarts"], status["inPlaceRestarts"], status["ranks"]) == ("Succeeded", 0, 1, 4)
    assert trainings.pods("own", "worker")[1]["metadata"]["uid"] == kept
