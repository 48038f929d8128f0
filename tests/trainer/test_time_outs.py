"""A timeout error names the spec field that sets its limit."""

import ast
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import paceline
from paceline.base.transport import endpoint
from paceline.base.transport.channel import Channel
from paceline.training.backends.all_reduce.diagnosis import RingDiagnosis
from paceline.training.backends.all_reduce.member import RingMember
from paceline.training.backends.parameter_server.server.gradient_norm import NORM, Norms
from paceline.training.backends.parameter_server.server.outcomes import waited_for
from paceline.training.control.gathering import GatherCall, Gathering
from paceline.training.control.key_value_store import KeyValueStore
from paceline.training.control.membership import Membership
from paceline.training.control.messages import RingAnswer
from paceline_core.errors import PacelineError
from paceline_core.lifecycle.launch import Role
from paceline_core.lifecycle.limits import START, STEP, Limit, words
from tests.support.runs import eventually
from tests.support.trainer.messages import store_request
from tests.support.trainer.ring import launch

ROOT = Path(paceline.__file__).parents[2]
# every other place that writes seconds with a limit's words; why no field moves it
FIXED = {
    "trainer/paceline/training/checkpoint/storage/checkpoint_folder.py": "70 s for NFS to show the parts of a checkpoint",
    "trainer/paceline/training/checkpoint/storage/folder_probe.py": "70 s for NFS to show the probe file",
    "trainer/paceline/launch/processes/stopped.py": "5 s for a process that somebody stopped to continue",
    "trainer/paceline/base/files/bounded_reading.py": "a pipe that a user gave: 30 s",
    "trainer/paceline/launch/local/run_monitor.py": "names spec.runPolicy.activeDeadlineSeconds; servers end within 60 s",
    "trainer/paceline/training/backends/parameter_server/server/followers.py": "10 s for a broken connection between servers to come back",
    "trainer/paceline/cli/observe_command.py": "20 s for the summary of a job that has already ended",
    "trainer/paceline/client/kubectl.py": "20 s for an answer of kubectl",
    "trainer/paceline_core/diagnosis/resume.py": "the grace period, which the warning's advice names",
    "operator/paceline_operator/decisions/node_penalties.py": "how long a node is excluded, which is no timeout",
    "trainer/paceline_core/lifecycle/limits.py": "the words themselves",
    "operator/paceline_operator/decisions/completion.py": "servers save within an hour",
    "operator/paceline_operator/decisions/in_place.py": "30 s for a kubelet to deliver an order",
}


def with_seconds(file: Path) -> Iterator[str]:
    """Yield the f-strings in a file that format a limit in seconds: f"{...:g} s"."""
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.JoinedStr):
            text = ast.unparse(node)
            if ":g} s" in text:
                yield text


@pytest.mark.slow
def test_only_listed_files_format_their_own_timeouts() -> None:
    files = [f for part in ("trainer", "operator") for f in (ROOT / part).rglob("*.py")]
    found = {str(f.relative_to(ROOT)) for f in files if any(with_seconds(f))}
    assert found == set(FIXED)


THERE: Any = SimpleNamespace(is_broken=lambda: False)  # a connection whose peer is there
START_LIMIT, STEP_LIMIT = Limit(0.01, START), Limit(0.01, STEP)


def a_store() -> KeyValueStore:
    membership = Membership(2, START_LIMIT)
    return KeyValueStore(membership, START_LIMIT)


def ask(value: dict[str, Any]) -> None:
    store, header = a_store(), SimpleNamespace(worker=1, incarnation=0, number=0, channel=THERE)
    request = store_request(**value)
    store._operations[type(request)](header, request)


def nobody_listens() -> None:
    endpoint.connect("127.0.0.1:9", bytes(16), "ps-0", None, START_LIMIT, STEP_LIMIT)


def silent_peer() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as here,
        server.accept()[0],
    ):
        Channel(here, bytes(16), "ps-0", STEP_LIMIT.plus(0.01)).header()


def ring_diagnosis() -> None:
    diagnosis = RingDiagnosis(launch(Role.WORKER), Membership(3, START_LIMIT))
    raise PacelineError(diagnosis._name_culprits(2, too_late=True))


def torch_s_own_wait() -> None:
    member = RingMember.__new__(RingMember)
    member.launch, member.number = launch(Role.WORKER), 3
    member.store = SimpleNamespace(broken=lambda *_: None)  # type: ignore[assignment]
    raise member.explain(RuntimeError("[gloo/transport/tcp] Timed out waiting 30000ms for recv operation"))


def raised(what: Callable[[], object]) -> str:
    with pytest.raises(PacelineError) as caught:
        what()
    return str(caught.value)


def no_gathering() -> None:
    Gathering(Membership(2, START_LIMIT), STEP_LIMIT, lambda _: None).gather(
        0, GatherCall(0, 0), "paceline.mean", "1", THERE
    )


def waits() -> None:
    raise waited_for([1], STEP_LIMIT)


@pytest.mark.parametrize(
    ("what", "field"),
    [
        (waits, STEP),
        (lambda: Norms(2, STEP_LIMIT).total((0, 1, NORM)), STEP),
        (no_gathering, STEP),
        (lambda: Membership(2, START_LIMIT).agree(1, None, THERE), START),  # type: ignore[arg-type]
        (lambda: a_store().keys.get_from(0, "a", START_LIMIT, "paceline.shard()", THERE), START),
        (lambda: ask({"op": "wait", "keys": ["a"], "timeout": 600}), START),
        (lambda: ask({"op": "wait", "keys": ["a"], "timeout": 0}), f"{START} or {STEP}"),
        (ring_diagnosis, STEP),
        (torch_s_own_wait, STEP),
        (nobody_listens, START),
        (silent_peer, STEP),
    ],
)
def test_timeout_error_names_its_spec_field(what: Callable[[], object], field: str) -> None:
    text = raised(what)
    assert f" s ({field})" in text, text


def test_launch_limits_come_from_the_spec() -> None:
    worker_launch = launch(Role.WORKER)
    assert (worker_launch.start_limit, worker_launch.start_limit.setting) == (600, START)
    assert (worker_launch.step_limit, worker_launch.step_limit.setting) == (3, STEP)
    assert words(worker_launch.step_limit.plus(15)) == f"18 s ({STEP})"


def test_timeout_diagnosis_wins_over_earlier_disconnect() -> None:
    """A worker that times out closes its connections, so a peer may report the broken ring first."""
    diagnosis = RingDiagnosis(launch(Role.WORKER), Membership(4, START_LIMIT))
    channel: Any = SimpleNamespace(training=b"", reply=lambda *_: None)
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        for worker in range(4):
            stack.enter_context(diagnosis._lines.kept(worker, channel))
        for worker, step in ((0, 4), (1, 0), (3, 4)):  # worker 1 does not wait: it hangs
            diagnosis._answered(worker, RingAnswer(step))
        first = pool.submit(diagnosis.broken, 2, 4, False)
        eventually(lambda: 2 in diagnosis._answers)
        second = pool.submit(diagnosis.broken, 0, 4, True)
        assert {str(future.exception()) for future in (first, second)} == {
            f"waited {words(launch(Role.WORKER).step_limit)} for worker-1, which did not finish step 4"
        }
