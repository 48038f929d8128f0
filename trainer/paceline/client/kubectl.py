"""Query the Kubernetes API through the user's kubectl, which supplies the cluster address and authentication.

kubectl brings every provider's authentication, and keeps a Kubernetes client out of the trainer.
"""

import os
import re
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, partial
from pathlib import Path
from typing import IO, Any

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline_core.errors import SpecError

SECONDS = 20.0  # Timeout per request.
MAX_VALUES = 20_000_000  # JSON values per response; enough for the trace of a server with thousands of workers.
FORWARDED = re.compile(r"Forwarding from 127\.0\.0\.1:(\d+) ")
NO_KUBECTL = "kubectl is not on the PATH"
NO_CLUSTER = "no cluster is configured: set KUBECONFIG, or choose a context with `kubectl config use-context`"
OWN_NAMESPACE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")  # In a pod, such as a notebook's.
# Reasons of errors that come from the kubeconfig and from its credential plugin.
NO_CONFIG = "NoConfig"
NO_LOGIN = "NoLogin"
PIECE = 1 << 20  # Bytes per read.
ERROR = re.compile(r"Error from server \((?P<reason>\w+)\): (?P<message>.*)", re.DOTALL)
INVALID = re.compile(r"^The .* is invalid: .*", re.DOTALL | re.MULTILINE)
EXEC_FAILED = "command terminated with exit code"  # `kubectl exec` prints this after the command's own error.


class KubectlError(SpecError):
    """An API error or a failure to reach the API. `reason` is the Kubernetes status reason, or empty."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__([message])
        self.reason = reason

    @property
    def unknown_page(self) -> bool:
        """Return True if the API path does not exist, as opposed to a missing object."""
        return self.reason == "NotFound" and "could not find the requested resource" in str(self)


class Kubectl:
    """The user's kubectl, pinned to one context, so that a later `kubectl config use-context` has no effect on it.

    `context` is by default the one that is current at the first use, and `namespace` overrides that context's.
    Every method raises KubectlError.
    """

    def __init__(self, context: str | None = None, namespace: str | None = None) -> None:
        self.chosen_context = context
        self._namespace = namespace
        self._has_logged_in = False

    def namespace(self) -> str:
        """Return the default namespace: that of the context, or that of this pod."""
        config = self._config
        own = config["contexts"][0]["context"].get("namespace") if config else OWN_NAMESPACE.read_text().strip()
        return self._namespace or own or "default"

    def command(self, *arguments: str) -> list[str]:
        """Return the kubectl command line for these arguments.

        The first call gives the user the chance to log in.
        """
        config = self._config
        pinned = ["kubectl", *([f"--context={config['current-context']}"] if config else [])]
        if not self._has_logged_in and any("exec" in (user["user"] or {}) for user in config.get("users") or ()):
            # A credential plugin may show a code or ask for a password, so it gets the terminal and has no timeout.
            subprocess.run([*pinned, "get", "--raw", "/version"], stdout=subprocess.DEVNULL, check=False)
        self._has_logged_in = True
        return [*pinned, *arguments]

    def get(self, path: str, seconds: float | None = None) -> Any:
        """Return the JSON at an API path."""
        return _json(self.output("get", "--raw", path, seconds=seconds), path)

    def post(self, path: str, body: str) -> Any:
        """Post JSON to an API path, and return the response."""
        return _json(self.output("create", "--raw", path, "-f", "-", text=body), path)

    def output(self, *arguments: str, text: str = "", seconds: float | None = None) -> str:
        """Run kubectl, with `text` as its input, and return its output."""
        try:
            return _output(self.command(*arguments), text, seconds or SECONDS)
        except KubectlError as error:
            if error.reason == "Timeout" and seconds is None:  # A plugin whose token has expired may be prompting.
                self._has_logged_in = False
            raise

    def stream(self, arguments: Sequence[str], source: IO[bytes] | None) -> Iterator[bytes]:
        """Run kubectl without a timeout, with a file as its input, and yield its output in pieces."""
        command = self.command(*arguments)
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(command, stdin=source or subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors) as run,
        ):
            assert run.stdout is not None, "it is a pipe"
            try:
                yield from iter(partial(os.read, run.stdout.fileno(), PIECE), b"")
                run.wait()
            finally:
                run.kill()
            if run.returncode:
                errors.seek(0)
                raise _error(errors.read().decode(errors="replace").partition(EXEC_FAILED)[0])

    def forward(self, namespace: str, pod: str, port: int, own: int) -> "Forwarding":
        """Forward a loopback port to a pod's port. If `own` is 0, any free port is used."""
        ports = f"{own or ''}:{port}"
        return Forwarding(self.command("port-forward", "-n", namespace, f"pod/{pod}", ports, "--address=127.0.0.1"))

    @cached_property
    def _config(self) -> dict[str, Any]:
        """Return the context's part of the kubeconfig. It is empty in a pod that uses its service account."""
        chosen = [f"--context={self.chosen_context}"] if self.chosen_context else []
        try:
            text = _output(["kubectl", *chosen, "config", "view", "--minify", "-o", "json"], "", SECONDS)
        except KubectlError as error:
            if str(error) == NO_KUBECTL:
                raise
            if "cannot locate context" in str(error):
                raise KubectlError(NO_CONFIG, f"{error}; `kubectl config get-contexts` lists them") from None
            if "current-context must exist" not in str(error):
                raise KubectlError(NO_CONFIG, f"{error}; check your kubeconfig with `kubectl config view`") from None
            if "KUBERNETES_SERVICE_HOST" in os.environ and OWN_NAMESPACE.is_file():
                return {}
            raise KubectlError(NO_CONFIG, NO_CLUSTER) from None
        return dict(_json(text, "kubectl config view"))


class Forwarding(AbstractContextManager["Forwarding"]):
    """A running `kubectl port-forward`. The constructor raises KubectlError."""

    def __init__(self, command: Sequence[str]) -> None:
        self._process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, errors="replace"
        )
        assert self._process.stdout is not None, "it is a pipe"
        timeout = threading.Timer(SECONDS, self._process.terminate)
        timeout.start()
        try:
            match = FORWARDED.match(self._process.stdout.readline())
        finally:
            timeout.cancel()
        if match is None:
            errors = self._process.communicate()[1]
            raise _error(errors) if errors else KubectlError("Timeout", f"no answer within {SECONDS:g} s")
        self.port = int(match[1])

    def wait(self) -> None:
        """Block until the connection to the pod is lost."""
        self._process.communicate()

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.communicate()


def _json(text: str, path: str) -> Any:
    try:
        return bounded_reading.json_value(text.encode(), MAX_VALUES)
    except ValueError:
        raise KubectlError("", f"{path}: returned invalid JSON") from None


def _output(command: Sequence[str], text: str, seconds: float) -> str:
    try:  # In text mode, a log's carriage returns would become line breaks.
        done = subprocess.run(command, input=text.encode(), capture_output=True, timeout=seconds, check=False)
    except FileNotFoundError:
        raise KubectlError("", NO_KUBECTL) from None
    except subprocess.TimeoutExpired:
        raise KubectlError("Timeout", f"no answer within {seconds:g} s") from None
    if done.returncode:
        raise _error(done.stderr.decode(errors="replace"))
    return done.stdout.decode(errors="replace")


def _error(stderr: str) -> KubectlError:
    match = ERROR.search(stderr)
    if match:
        return KubectlError(match["reason"], printable(match["message"].strip()))
    if match := INVALID.search(stderr):
        return KubectlError("Invalid", printable(" ".join(match[0].split())))
    if "getting credentials: " in stderr:  # The plugin's own lines say what to do.
        own = dict.fromkeys(line.strip() for line in stderr.splitlines() if "getting credentials: " not in line)
        words = " ".join(own) or stderr.strip().rpartition("getting credentials: ")[2]
        return KubectlError(NO_LOGIN, printable(f"the login to the cluster failed: {words}"))
    last = (stderr.strip().splitlines() or ["no reason given"])[-1]
    return KubectlError("", printable(f"kubectl: {last.removeprefix('error: ')}"))
