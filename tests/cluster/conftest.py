"""A real cluster: the one in KUBECONFIG, or the project's own, which `make cluster` starts.

Tests run in parallel, each in its own namespace. One that disturbs the whole cluster needs the `exclusive` mark.
"""

import fcntl
import hashlib
import http.client
import json
import os
import re
import secrets
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support import s3

ROOT = Path(__file__).parents[2]
SCRIPT = Path(__file__).with_name("cluster")
IMAGES_SCRIPT = Path(__file__).with_name("images")
CHART = ROOT / "charts/paceline"
HOME = Path(os.environ.get("PACELINE_CLUSTER", Path.home() / ".cache/paceline-cluster"))
IMAGE = "localhost/paceline/trainer:0.7.0"
STOCK_IMAGE = "localhost/stock:1"  # `images stock` builds it.
NODE = "10.200.0.2"  # The address of the test cluster's node, in its own network namespace.
GPU = "nvidia.com/gpu"
SYSTEM = "paceline-system"
OWN = "KUBECONFIG" not in os.environ
SETTINGS = {"operator": {"pollSeconds": 1, "forceDeleteSeconds": 3}}
WAIT_SECONDS = 300  # A guard against hangs, not an expectation of speed.
OWN_ONLY = pytest.mark.skipif(not OWN, reason="machine: needs access to the node, and KUBECONFIG names another cluster")


def inside(*command: str) -> list[str]:
    """A command as it runs where the cluster can be reached."""
    return [str(SCRIPT), "run", *command] if OWN else list(command)


def kubectl(*arguments: str, check: bool = True, text: str | None = None, limit: float = WAIT_SECONDS) -> str:
    """Run kubectl, and return its standard output and error."""
    done = subprocess.run(inside("kubectl", *arguments), input=text, capture_output=True, text=True, timeout=limit)
    if check and done.returncode:
        raise AssertionError(f"kubectl {' '.join(arguments)}: {done.stdout}{done.stderr}")
    return done.stdout + done.stderr


def helm(*command: str, namespace: str = SYSTEM) -> str:
    """Run Helm on the release in a namespace, and return its output."""
    called = inside("helm", *command, "-n", namespace)
    done = subprocess.run(called, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def install(values: dict[str, Any], namespace: str = SYSTEM, chart: Path = CHART) -> None:
    """Install or upgrade the chart with these values, and wait until only the new operator is left."""
    options = ("--create-namespace", "--reset-values", f"--timeout={WAIT_SECONDS}s", "--set-json", json.dumps(values))
    helm("upgrade", "--install", "paceline", str(chart), *options, namespace=namespace)
    kubectl("rollout", "status", "-n", namespace, "deploy/paceline")
    wait_for(lambda: len(operator_pods(namespace)) == 1, "the previous operator to exit")


def operator_pods(namespace: str = SYSTEM) -> list[dict[str, Any]]:
    pods = API.get(f"/api/v1/namespaces/{namespace}/pods?labelSelector=app.kubernetes.io/name=paceline-operator")
    return [pod for pod in pods["items"] if pod["metadata"].get("ownerReferences")]  # Not the pod of `helm test`.


def images(*arguments: str | Path) -> None:
    """Run the script that builds and loads images."""
    subprocess.run([IMAGES_SCRIPT, *arguments], check=True, timeout=1800)


def once(tmp_path: Path, key: str, compute: Callable[[], str | None]) -> str:
    """Call `compute` once per key and test run, across all xdist workers, and return its result."""
    shared = tmp_path.parents[1] if "PYTEST_XDIST_WORKER" in os.environ else tmp_path.parent
    result = shared / f"once-{hashlib.sha256(key.encode()).hexdigest()[:16]}"
    with result.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not result.exists():
            result.write_text(compute() or "")
        return result.read_text()


def wait_for(condition: Callable[[], Any], what: str, limit: float = WAIT_SECONDS) -> Any:
    """Ask until the answer is true, and give it."""
    until = time.monotonic() + limit
    while not (answer := condition()):
        assert time.monotonic() < until, f"waited {limit:g} s for {what}"
        time.sleep(0.5)
    return answer


class UnixConnection(http.client.HTTPConnection):
    """HTTP over a Unix socket, which reaches into the cluster's network namespace from outside."""

    def __init__(self, file: Path) -> None:
        super().__init__("localhost", timeout=WAIT_SECONDS)
        self._file = file

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(str(self._file))


class ApiProxy:
    """One `kubectl proxy`. Polling through it costs almost no CPU, where each new kubectl costs a tenth of a second."""

    _socket: Path

    @contextmanager
    def running(self) -> Iterator[None]:
        with tempfile.TemporaryDirectory(prefix="paceline-") as folder:  # A socket's path has at most 107 characters.
            self._socket = Path(folder, "proxy")
            command = inside("kubectl", "proxy", f"--unix-socket={self._socket}")
            with subprocess.Popen(command, start_new_session=True, stdout=subprocess.DEVNULL) as process:
                try:
                    wait_for(self._socket.is_socket, "kubectl proxy")
                    yield
                finally:
                    os.killpg(process.pid, signal.SIGTERM)  # kubectl is a grandchild.

    def connect(self) -> http.client.HTTPConnection:
        return UnixConnection(self._socket)

    def read(self, path: str) -> tuple[int, str]:
        """Return the status code and the body."""
        connection = self.connect()
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def get(self, path: str) -> dict[str, Any]:
        status, body = self.read(path)
        assert status == http.HTTPStatus.OK, f"GET {path}: {status} {body}"
        return json.loads(body)


API = ApiProxy()


def _up() -> bool:
    file = HOME / "state/init.pid"
    return file.is_file() and Path(f"/proc/{file.read_text().strip()}").is_dir()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """The cluster with the chart installed. Its operator polls often, so that tests wait less."""
    if OWN and not _up():
        pytest.skip("no cluster is running: use `make test-cluster` or `make cluster` as root, or set KUBECONFIG")
    with API.running():
        once(tmp_path_factory.mktemp("cluster"), "chart", lambda: install(SETTINGS))
        yield


@contextmanager
def temporary_namespace(name: str) -> Iterator["Trainings"]:
    """Create a namespace with a unique name. Delete it afterwards, without waiting for that."""
    prefix = re.sub("[^a-z0-9]+", "-", name.lower())[:40].strip("-")
    trainings = Trainings(f"{prefix}-{secrets.token_hex(3)}")
    try:
        yield trainings
    finally:
        trainings.kubectl("delete", "dt,pods", "--all", "--wait=false", "--grace-period=1", check=False)
        kubectl("delete", "namespace", trainings.namespace, "--wait=false")


class Trainings:
    """The trainings of one test, in a namespace of their own that enforces Pod Security *restricted*."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        metadata = {"name": namespace, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        kubectl("create", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))
        wait_for(lambda: API.get(f"/api/v1/namespaces/{namespace}/serviceaccounts")["items"], "its service account")

    def kubectl(self, *arguments: str, **options: Any) -> str:
        return kubectl("-n", self.namespace, *arguments, **options)

    def apply(self, manifest: dict[str, Any] | str, **options: Any) -> str:
        text = manifest if isinstance(manifest, str) else yaml.safe_dump(manifest)
        return self.kubectl("apply", "-f", "-", text=text, **options)

    def get(self, name: str) -> dict[str, Any]:
        return API.get(f"/apis/paceline.dev/v1alpha1/namespaces/{self.namespace}/distributedtrainings/{name}")

    def status(self, name: str) -> dict[str, Any]:
        """Return the training's status, which is empty until the operator has written one."""
        status = self.get(name).get("status", {})
        return status if "phase" in status else {}

    def pods(self, name: str, what: str = "") -> list[dict[str, Any]]:
        selector = f"paceline.dev/training={name}" + (f",paceline.dev/role={what}" if what else "")
        return API.get(f"/api/v1/namespaces/{self.namespace}/pods?labelSelector={selector}")["items"]

    def log(self, pod: str) -> str:
        """Return the trainer's log, which is empty until its container has started."""
        status, body = API.read(f"/api/v1/namespaces/{self.namespace}/pods/{pod}/log?container=trainer")
        return body if status == http.HTTPStatus.OK else ""

    def live_status(self, pod: str) -> dict[str, Any]:
        """Return the /status of the control server in this pod."""
        ask = "import urllib.request as u; print(u.urlopen('http://localhost:9090/status').read().decode())"
        return json.loads(self.kubectl("exec", pod, "--", "python", "-c", ask))

    def updates(self, pod: str) -> int:
        """Return the number of updates that this pod reports."""
        return int(self.live_status(pod)["version"])

    def wait(self, name: str, limit: int = 2 * WAIT_SECONDS) -> dict[str, Any]:
        """Until it has finished, as a user waits."""
        try:
            self.kubectl("wait", "--for=condition=Finished", f"dt/{name}", f"--timeout={limit}s", limit=limit + 30)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.kubectl('describe', 'dt', name)}") from None
        return self.status(name)

    def until(self, name: str, limit: float = WAIT_SECONDS, **wanted: Any) -> dict[str, Any]:
        """Until the status says this."""

        def there() -> Any:
            status = self.status(name)
            return status if all(status.get(k) == v for k, v in wanted.items()) else None

        try:
            return wait_for(there, f"{name} to be {wanted}", limit)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.kubectl('describe', 'dt', name)}") from None


@contextmanager
def advertised_gpus(count: int, resource: str = GPU) -> Iterator[None]:
    """Make the first node offer GPUs, or another resource, to the scheduler. Pods get no devices from that."""
    node = API.get("/api/v1/nodes")["items"][0]["metadata"]["name"]

    def set_capacity(value: str | None) -> None:
        patch = json.dumps({"status": {"capacity": {resource: value}}})
        kubectl("patch", "node", node, "--subresource=status", "--type=merge", "-p", patch)

    set_capacity(str(count))
    try:
        # The kubelet derives the allocatable resources from the capacity.
        wait_for(
            lambda: API.get(f"/api/v1/nodes/{node}")["status"]["allocatable"].get(resource) == str(count), "the GPUs"
        )
        yield
    finally:
        set_capacity(None)


@contextmanager
def checkpoint_volume(trainings: Trainings) -> Iterator[Path | None]:
    """Create the example's claim. The tests' own cluster has no provisioner, so yield the node's folder behind it."""
    claim = yaml.safe_load((ROOT / "manifests/examples/volumes/checkpoints.yaml").read_text())
    folder = tempfile.mkdtemp(dir=HOME / "state") if OWN else None
    if folder:
        Path(folder).chmod(0o755)  # As the root of a new disk.
        kubectl("apply", "-f", "-", text=yaml.safe_dump(_volume(trainings.namespace, folder)))
        claim["spec"] |= {"storageClassName": "", "volumeName": trainings.namespace}
    trainings.apply(claim)
    try:
        yield Path(folder) if folder else None
    finally:
        if OWN:
            kubectl("delete", "pv", trainings.namespace, "--wait=false")  # It goes when its claim has gone.


def _volume(name: str, folder: str) -> dict[str, Any]:
    node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node0"]}
    spec = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": folder},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


@pytest.fixture
def trainings(cluster: None, request: pytest.FixtureRequest) -> Iterator[Trainings]:
    with temporary_namespace(request.node.name.removeprefix("test_")) as created:
        yield created


@pytest.fixture
def store(trainings: Trainings, tmp_path: Path) -> Iterator[dict[str, str]]:
    """The variables of an S3 server with the bucket `team`, which are also in the Secret s3-credentials."""
    if not s3.PROGRAM.exists():
        pytest.skip(s3.NONE_HERE)
    for folder in ("objects/team", "about"):
        (tmp_path / folder).mkdir(parents=True)
    port = 20000 + secrets.randbelow(10000)  # Below the node ports and the ephemeral ones.
    server = [str(s3.PROGRAM), "--port", f"{NODE}:{port}", "--access", s3.ACCESS, "--secret", s3.SECRET, "--quiet"]
    command = inside(*server, "posix", "--sidecar", str(tmp_path / "about"), str(tmp_path / "objects"))
    variables = s3.S3Server(tmp_path / "objects", f"http://{NODE}:{port}").environment()
    literals = [f"--from-literal={name}={value}" for name, value in variables.items()]
    trainings.kubectl("create", "secret", "generic", "s3-credentials", *literals)
    with subprocess.Popen(command, start_new_session=True, stdout=subprocess.DEVNULL) as process:
        try:
            connect = inside("bash", "-c", f": </dev/tcp/{NODE}/{port}")
            wait_for(lambda: subprocess.run(connect, capture_output=True).returncode == 0, "the S3 server")
            yield variables
        finally:
            os.killpg(process.pid, signal.SIGTERM)


def paced(seconds: float = 0.03) -> str:
    """Return a script that runs the digits example with a pause in each step, so that a test can interfere."""
    return f"""
import runpy, sys, time
from torch.optim.optimizer import register_optimizer_step_pre_hook
register_optimizer_step_pre_hook(lambda *_: time.sleep({seconds}))
sys.argv[0] = "digits"
runpy.run_module("paceline.examples.digits", run_name="__main__", alter_sys=True)
"""


def linear(steps: int, pause: float = 0) -> str:
    """Return a script that trains one layer. It starts in two thirds of the time that the digits example needs."""
    return f"""
import time, torch, paceline
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01), total_steps={steps})
batches = paceline.shard(torch.utils.data.DataLoader(torch.linspace(0, 1, 400).view(-1, 4)))
for _, batch in paceline.steps(batches, {steps}):
    time.sleep({pause})
    optimizer.zero_grad()
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""


def example(name: str) -> dict[str, Any]:
    return yaml.safe_load((ROOT / f"manifests/examples/{name}.yaml").read_text())


def training(
    name: str, command: list[str], workers: int = 1, servers: int = 1, strategy: str = "Synchronous", **policy: Any
) -> dict[str, Any]:
    """A small training; `policy` is its runPolicy."""
    container: dict[str, Any] = {"name": "trainer", "image": IMAGE, "command": command}
    spec: dict[str, Any] = {
        "topology": "ParameterServer",
        "parameterServer": {"replicas": servers, "strategy": strategy},
        "workers": {"replicas": workers, "template": {"spec": {"containers": [container]}}},
        "runPolicy": policy,
    }
    if strategy == "AllReduce":
        spec["topology"] = "AllReduce"
        del spec["parameterServer"]
    return {
        "apiVersion": "paceline.dev/v1alpha1",
        "kind": "DistributedTraining",
        "metadata": {"name": name},
        "spec": spec,
    }


def in_image(manifest: dict[str, Any], image: str = STOCK_IMAGE) -> dict[str, Any]:
    """Give the manifest an image whose own user is root, and a user that this image does not know."""
    container_of(manifest)["image"] = image
    manifest["spec"]["workers"]["template"]["spec"]["securityContext"] = {"runAsUser": 1234}
    return manifest


def container_of(manifest: dict[str, Any]) -> dict[str, Any]:
    return manifest["spec"]["workers"]["template"]["spec"]["containers"][0]
