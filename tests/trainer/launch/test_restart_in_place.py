"""A pod's entrypoint reports the end of its processes, and starts them again when the operator orders that."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from paceline.launch.local.ports import unused_port
from paceline.launch.pod import operator_link, pod_processes
from paceline_core.lifecycle import in_place, signatures
from paceline_core.lifecycle.in_place import Exit, Order, OrderAction, Report
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.spec import TrainingSpec
from paceline_credentials.orders import OrderSigner
from tests.operator.builders import a_spec
from tests.support.pod_results import contents
from tests.support.records import launch_of, start_pod
from tests.support.runs import eventually

UID = "0b3e5c1e"
SIGNER = OrderSigner()
FIRST = Order(action=OrderAction.START, attempt=0, key=SIGNER.key)
FOREVER = 3600.0  # Outlasts any test.
TERMINATED, KILLED = 143, 137
# Each script waits for the file `go`, so that the test can connect first.
AWAITS_GO = "until [ -e go ]; do sleep 0.02; done; "
BLOCKED = "trap '' TERM; touch ready$PACELINE_ORDINAL; exec sleep 3600"  # Like a worker inside a NCCL collective.


class Pod:
    """A real entrypoint, with a folder in the place of the kubelet's volume."""

    def __init__(
        self, folder: Path, stack: ExitStack, script: str, timeouts: Timeouts, first: Order = FIRST, **variables: str
    ) -> None:
        self.folder = folder
        self._stack = stack
        (folder / "shm").mkdir()
        (folder / in_place.ID_FILE).write_text(UID)
        (folder / in_place.ORDER_FILE).write_text(first.to_text())
        spec = TrainingSpec.model_validate(a_spec(strategy="AllReduce"))
        log = str(folder / "termination-log")
        launch = ProcessSettings(
            Role.WORKER, 0, "digits", "0" * 32, spec, ("127.0.0.1:9",), in_place=True, termination_log=log
        )
        with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "log").open("wb") as output:
            self._address = listener.getsockname()
            own = {
                in_place.FOLDER: str(folder),
                in_place.ADDRESS: f"fd:{listener.fileno()}",
                in_place.SHARED_MEMORY: str(folder / "shm"),
            }
            self.process = subprocess.Popen(
                [sys.executable, "-m", "paceline.entrypoint", "sh", "-c", script],
                env={**os.environ, **launch.to_environment(), **timeouts.to_environment(), **own, **variables},
                cwd=folder,
                stdout=output,
                stderr=output,
                pass_fds=(listener.fileno(),),
                start_new_session=True,
            )
        stack.callback(self._end)

    def order(self, action: OrderAction, attempt: int, **more: Any) -> None:
        (self.folder / "next").write_text(Order(action=action, attempt=attempt, **more).to_text())
        (self.folder / "next").replace(self.folder / in_place.ORDER_FILE)

    def connect(self, greeting: str = f"{UID}\n") -> BinaryIO:
        with socket.create_connection(self._address, timeout=60) as connection:
            link = self._stack.enter_context(connection.makefile("rwb", buffering=0))
        link.write(greeting.encode())
        return link

    def linked(self) -> BinaryIO:
        """Connect as the operator, and then let the script go."""
        link = self.connect()
        assert next_report(link) == running(0)
        (self.folder / "go").touch()
        return link

    def wait_for(self, name: str) -> None:
        eventually((self.folder / name).exists)

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def _end(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


Start = Callable[..., Pod]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with ExitStack() as stack:
        patient = Timeouts(operator_return=FOREVER)
        yield lambda script, timeouts=patient, **variables: Pod(tmp_path, stack, script, timeouts, **variables)


def running(attempt: int) -> Report:
    return Report(attempt=attempt, revision=1)


def next_report(link: BinaryIO) -> Report | None:
    return Report.parse(link.readline())


def next_exit(link: BinaryIO) -> Exit:
    report = next_report(link)
    assert report is not None
    assert report.exit is not None
    return report.exit


def test_failed_process_restarts_with_the_next_attempts_variables(start: Start) -> None:
    first = 'echo \'{"kind": "ValueError"}\' > $PACELINE_TERMINATION_LOG; touch shm/segment; exit 3'
    second = 'echo "id $PACELINE_TRAINING_ID, [$PACELINE_IN_PLACE], [$LD_PRELOAD], [$(ls shm)]"'
    pod = start(f'{AWAITS_GO} if [ -z "$PACELINE_RESUME" ]; then {first}; fi; {second}', LD_PRELOAD="")
    link = pod.linked()
    ended = next_exit(link)
    assert (ended.code, json.loads(ended.message), ended.was_ordered) == (3, {"kind": "ValueError"}, False)
    kept = {"PACELINE_SPEC": json.dumps(a_spec(strategy="AllReduce")), "LD_PRELOAD": "other.so"}
    pod.order(OrderAction.START, 1, variables={"PACELINE_TRAINING_ID": "1" * 32, "PACELINE_RESUME": "newest", **kept})
    assert next_report(link) == running(1)
    assert pod.process.wait(60) == 0
    assert pod.log.splitlines()[-2:] == ["paceline: restart 1 begins in this pod", f"id {'1' * 32}, [], [], []"]
    assert (pod.folder / "termination-log").read_text() == ""


def test_output_stands_in_for_a_missing_termination_message(start: Start) -> None:
    pod = start(AWAITS_GO + "echo 'ImportError: no x' >&2; exit 1")
    assert next_exit(pod.linked()).message == "ImportError: no x\n"
    assert pod.log == "ImportError: no x\n"


def test_no_descendant_outlives_its_attempt(start: Start) -> None:
    daemon = "(setsid sh -c 'trap \"\" TERM; sleep 3600 & echo $$ $! > pids.new; mv pids.new pids; wait' &)"
    pod = start(f"{daemon}; until [ -e pids ]; do sleep 0.02; done; {AWAITS_GO} kill -9 $$")
    assert next_exit(pod.linked()).code == KILLED
    pids = (pod.folder / "pids").read_text().split()
    assert [Path("/proc", pid).exists() for pid in pids] == [False, False]


def test_ordered_stop_lets_a_process_save_until_its_grace_is_shortened(start: Start) -> None:
    pod = start("trap 'echo signal; touch saving' TERM; touch ready; while :; do sleep 0.02; done")
    link = pod.linked()
    pod.wait_for("ready")
    pod.order(OrderAction.STOP, 0, grace=FOREVER)
    pod.wait_for("saving")
    pod.order(OrderAction.STOP, 0, grace=0.3)
    ended = next_exit(link)
    assert (ended.code, ended.was_ordered) == (KILLED, True)
    assert pod.log.count("signal") == 1, "a second SIGTERM would cut a checkpoint short"


def test_interrupted_script_does_not_make_its_pod_succeed(start: Start) -> None:
    pod = start("trap 'exit 0' TERM; touch ready; while :; do sleep 0.02; done")
    link = pod.linked()
    pod.wait_for("ready")
    pod.order(OrderAction.STOP, 0, grace=FOREVER)
    assert next_exit(link).was_ordered
    link.write(in_place.RELEASE)
    assert pod.process.wait(60) == TERMINATED


def test_blocked_process_is_killed_after_another_in_its_pod_fails(start: Start) -> None:
    fails = f"{AWAITS_GO} until [ -e ready1 ]; do sleep 0.02; done; exit 5"
    script = f'if [ "$PACELINE_ORDINAL" = 0 ]; then {fails}; fi; {BLOCKED}'
    pod = start(script, Timeouts(worker_exit=0.1), PACELINE_PROCESSES="2")
    ended = next_exit(pod.linked())
    assert (ended.code, ended.was_ordered) == (5, False)


def test_order_for_an_earlier_attempt_is_ignored(start: Start) -> None:
    pod = start(
        f'{AWAITS_GO} [ -n "$PACELINE_RESUME" ] || exit 3; until [ -e end ]; do sleep 0.02; done; sleep 1; exit 4'
    )
    link = pod.linked()
    next_exit(link)
    pod.order(OrderAction.START, 1, variables={"PACELINE_RESUME": "newest"})
    assert next_report(link) == running(1)
    pod.order(OrderAction.STOP, 0)
    (pod.folder / "end").touch()
    ended = next_exit(link)
    assert (ended.code, ended.was_ordered) == (4, False)


@pytest.mark.parametrize("how", ["release", "sigterm", "operator is gone"])
def test_waiting_pod_exits_with_the_code_of_its_process(start: Start, how: str) -> None:
    pod = start(AWAITS_GO + "exit 7", Timeouts(operator_return=0.0 if how == "operator is gone" else FOREVER))
    link = pod.linked()
    next_exit(link)
    {"release": lambda: link.write(in_place.RELEASE), "sigterm": pod.process.terminate}.get(how, link.close)()
    assert pod.process.wait(60) == 7


def test_next_operator_hears_of_a_failure_that_the_last_one_missed(start: Start) -> None:
    pod = start(AWAITS_GO + "exit 7")
    pod.linked().close()
    link = pod.connect()
    report = next_report(link)
    assert report is not None
    assert (report.exit or next_exit(link)).code == 7


@pytest.mark.parametrize("greeting", [None, "another pod\n", "release\n", "x" * 300])
def test_pod_exits_with_its_process_if_no_operator_has_connected(start: Start, greeting: str | None) -> None:
    pod = start(AWAITS_GO + "exit 7")
    if greeting is not None:
        assert pod.connect(greeting).readline() == b""
    (pod.folder / "go").touch()
    assert pod.process.wait(60) == 7


def test_idle_connections_do_not_displace_the_operator(start: Start) -> None:
    pod = start("until [ -e end ]; do sleep 0.02; done; exit 7")
    link = pod.linked()
    first, *_ = [pod.connect("") for _ in range(operator_link.MAX_STRANGERS + 1)]
    assert first.readline() == b""
    (pod.folder / "end").touch()
    assert next_exit(link).code == 7


def test_successful_process_ends_its_pod(start: Start) -> None:
    pod = start(AWAITS_GO + "true")
    assert next_report(pod.linked()) is None
    assert pod.process.wait(60) == 0


def results_variables(tmp_path: Path, location: Path) -> dict[str, str]:
    """Return the variables of a pod whose results are the files named *.pkl."""
    (tmp_path / "results").mkdir()
    own = {
        "RESULTS": str(location),
        "WEIGHTS": str(tmp_path / "results"),
        "RESULTS_POLICY": '{"exclude": ["/*", "!/*.pkl"]}',
    }
    return {f"PACELINE_{name}": value for name, value in own.items()}


def report_with(link: BinaryIO, matches: Callable[[Report], object]) -> Report:
    return next(filter(matches, iter(lambda: next_report(link), None)))


def test_files_are_stored_after_a_checkpoint_and_a_killed_write_is_set_aside(start: Start, tmp_path: Path) -> None:
    storage = tmp_path / "storage"
    spec = a_spec(strategy="AllReduce", checkpoint={"everySteps": 5, "to": str(storage)})
    saves = "mkdir -p storage/digits/step-000000005; touch storage/digits/step-000000005/checkpoint.json"
    notes = "echo $PACELINE_RUN_ID > state.pkl; echo 5 > results/checkpoint"
    rewrites = "exec 3> state.pkl; printf ha >&3; echo 1 > next.pkl; echo 4 > results/checkpoint; exec sleep 3600"
    variables = results_variables(tmp_path, storage / "digits/results/0a") | {"PACELINE_SPEC": json.dumps(spec)}
    pod = start(f"{notes}; {saves}; {AWAITS_GO} {rewrites}", Timeouts(results_interval=FOREVER), **variables)
    link = pod.connect()
    files = "storage/digits/results/0a/worker-0/files"
    pod.wait_for("storage/digits/results/latest")
    (tmp_path / "go").touch()
    pod.wait_for(f"{files}/next.pkl")
    pod.order(OrderAction.STOP, 0, grace=FOREVER)
    assert report_with(link, lambda report: report.exit).results == "Transferring"
    report_with(link, lambda report: report.results == "Saved")
    assert contents(tmp_path / files) == {"state.pkl": "0a\n", "state.pkl.partial": "ha", "next.pkl": "1\n"}


def test_files_are_stored_at_intervals_and_on_sigterm(start: Start, tmp_path: Path) -> None:
    variables = results_variables(tmp_path, tmp_path / "storage/0a")
    script = "trap 'touch last.pkl; exit 0' TERM; touch first.pkl; while :; do sleep 0.02; done"
    pod = start(script, Timeouts(results_interval=0.1), **variables)
    pod.wait_for("storage/0a/worker-0/files/first.pkl")
    pod.process.terminate()
    assert pod.process.wait(60) == TERMINATED, "an interrupted script has not succeeded"
    index = json.loads((tmp_path / "storage/0a/worker-0.json").read_text())
    assert (index["state"], [file["name"] for file in index["files"]]) == ("stopped", ["first.pkl", "last.pkl"])


def test_failed_upload_fails_the_pod(start: Start, tmp_path: Path) -> None:
    variables = results_variables(tmp_path, tmp_path / "storage/0a")
    assert start("rm -r storage; touch storage", Timeouts(results_retry=0), **variables).process.wait(60) == 1
    assert json.loads((tmp_path / "termination-log").read_text())["kind"] == "ResultsNotSaved"


@pytest.mark.parametrize(("writes", "needs_new_pod"), [("touch snapshot.pkl", True), ("true", False)])
def test_pod_without_storage_is_recreated_if_it_has_files(
    start: Start, tmp_path: Path, writes: str, needs_new_pod: bool
) -> None:
    pod = start(f"{AWAITS_GO} {writes}; exit 1", **results_variables(tmp_path, tmp_path / "results/held"))
    link = pod.connect()
    next_report(link)
    (tmp_path / "go").touch()
    assert report_with(link, lambda report: report.exit).exit.needs_new_pod is needs_new_pod


def test_pod_without_a_usable_port_runs_and_says_so(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / in_place.ORDER_FILE).write_text(Order(action=OrderAction.START, attempt=0).to_text())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert operator_link.of_pod({in_place.FOLDER: str(tmp_path), in_place.ADDRESS: address}) is None
    assert "this pod cannot restart in place" in capsys.readouterr().err


def test_broken_link_thread_gives_up_restarting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / in_place.ID_FILE).write_text(UID)
    monkeypatch.setattr(operator_link, "_accepted", lambda _: 1 / 0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        link = operator_link.OperatorLink(tmp_path, (tmp_path / in_place.ID_FILE).read_bytes(), 0, listener, Timeouts())
        with socket.create_connection(listener.getsockname()):
            eventually(lambda: link._is_over)
    assert "division by zero" in capsys.readouterr().err


def test_entrypoint_probes_only_ip_addresses_and_only_for_the_operator(start: Start) -> None:
    pod = start(BLOCKED)
    assert pod.connect(greeting="probe 127.0.0.1\n").read() == b""
    link = pod.linked()
    link.write(b"probe localhost\nprobe \xff\nprobe 127.0.0.1\n")
    assert in_place.ProbeResult.parse(link.readline()) == in_place.ProbeResult(address="127.0.0.1", answers=True)


def send(link, order, signer=SIGNER, uid=UID):
    link.write(in_place.ORDER + signer.signed(uid.encode(), order.to_text().encode()) + b"\n")


def test_only_orders_signed_for_this_pod_by_the_key_in_its_file_are_obeyed(start):
    pod = start(AWAITS_GO + "touch ready$PACELINE_ATTEMPT; exec sleep 3600")
    link = pod.linked()
    stop = Order(action=OrderAction.STOP, attempt=0, grace=FOREVER)
    send(link, stop)
    assert next_exit(link).was_ordered
    forged = Order(action=OrderAction.START, attempt=7, key=(other := OrderSigner()).key)
    send(link, forged, signer=other)
    send(link, forged, uid="another-pod")
    link.write(in_place.ORDER + b"= " + forged.to_text().encode() + b"\n")
    link.write(in_place.PROBE + b"127.0.0.1\n")
    assert in_place.ProbeResult.parse(link.readline()), "the lines before it have been read"
    time.sleep(2 * operator_link.POLL_SECONDS)
    send(link, Order(action=OrderAction.START, attempt=1, variables={"PACELINE_ATTEMPT": "1"}))
    assert next_report(link) == running(1)
    pod.wait_for("ready1")
    send(link, stop)  # A replay.
    time.sleep(2 * pod_processes.TICK_SECONDS)
    pod.process.terminate()
    assert link.readline() == b"", "its processes were still running"


# Rank 0 cannot run its handler while it waits for its peer, which has stopped like a machine without power.
LOSES_PEER = """
import os, pathlib, signal, sys, time
import torch, torch.distributed as dist

def save(*_):
    pathlib.Path("saving").touch()
    time.sleep(3)
    os._exit(7)

rank = 0 if os.fork() else 1
dist.init_process_group("gloo", init_method=f"file://{os.getcwd()}/store", rank=rank, world_size=2)
signal.signal(signal.SIGTERM, save if rank == 0 else signal.SIG_IGN)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while rank == 1:
    os._exit(0) if os.path.exists("saving") else time.sleep(0.1)
for _ in range(3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
pathlib.Path("ready").touch()
dist.barrier() if "blocked" in sys.argv else time.sleep(3600)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("state", "code"), [("blocked", KILLED), ("free", 7)])
def test_only_ranks_that_are_blocked_on_a_lost_peer_get_no_grace(start, tmp_path, state, code):
    (tmp_path / "train.py").write_text(LOSES_PEER)
    spec = a_spec(1, strategy="AllReduce")
    spec["workers"]["launcher"] = "Command"
    variables = {"PACELINE_SPEC": json.dumps(spec), "GLOO_SOCKET_IFNAME": "lo"}
    pod = start(f"exec {sys.executable} train.py {state}", **variables)
    link = pod.linked()
    pod.wait_for("ready")
    send(link, Order(action=OrderAction.STOP, attempt=0, grace=FOREVER, has_lost_peer=True))
    assert next_exit(link).code == code, pod.log


@pytest.mark.parametrize("when", ["before its container starts", "later", "never"])
def test_standby_pod_starts_its_processes_only_for_the_next_attempt(start, when):
    variables = {"PACELINE_ATTEMPT": "1"}
    is_early = when == "before its container starts"
    first = (
        Order(action=OrderAction.START, attempt=1, variables=variables)
        if is_early
        else Order(action=OrderAction.STOP, attempt=0)
    )
    pod = start("touch ran$PACELINE_ATTEMPT; exec sleep 3600", first=first)
    assert next_report(pod.connect()) == running(first.attempt)
    if not is_early:
        eventually(lambda: "waiting for the other pods" in pod.log)
    if when == "never":
        pod.process.terminate()
        assert pod.process.wait() == TERMINATED
    else:
        pod.order(OrderAction.START, 1, variables=variables)
        pod.wait_for("ran1")
    assert [file.name for file in pod.folder.glob("ran*")] == ([] if when == "never" else ["ran1"])


@pytest.mark.parametrize("takes_orders", [True, False])
def test_link_needs_the_trainings_key_and_not_only_the_pods_id(tmp_path, takes_orders):
    (tmp_path / in_place.ID_FILE).write_text(UID)
    (tmp_path / in_place.ORDER_FILE).write_text(FIRST.to_text())
    port = unused_port()
    variables = {in_place.ADDRESS: f"127.0.0.1:{port}", signatures.KEY_VARIABLE: "key"}
    variables |= {in_place.FOLDER: str(tmp_path)} if takes_orders else {in_place.POD_ID: UID}

    def answer(password):
        with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as link:
            connection.sendall(f"{UID}\n".encode() + password + in_place.EVENTS + b"{}\n")
            return link.readline()

    with start_pod(tmp_path, launch_of("worker-0"), f"touch {tmp_path}/ready; exec sleep 3600", variables):
        eventually((tmp_path / "ready").exists)
        wrong = [signatures.link_password("other", UID.encode()), signatures.link_password("key", b"other")]
        assert [answer(password) for password in (b"", *(each + b"\n" for each in wrong))] == [b""] * 3
        assert Report.parse(answer(signatures.link_password("key", UID.encode()) + b"\n")).takes_events
