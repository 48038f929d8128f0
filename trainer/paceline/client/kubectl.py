"""Query the Kubernetes API through the user's kubectl, which supplies the cluster address and authentication."""

import re
import select
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from paceline.files import bounded_reading
from paceline.terminal.text import printable
from paceline_core.errors import SpecError

SECONDS = 20.0  # Timeout per request.
MAX_VALUES = 20_000_000  # JSON values per response; enough for the trace of a server with thousands of workers.
FORWARDED = re.compile(r"Forwarding from 127\.0\.0\.1:(\d+) ")
NO_KUBECTL = "kubectl is not on the PATH"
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


class Forwarding:
    """A `kubectl port-forward` from a loopback port to a pod. The constructor raises KubectlError."""

    def __init__(self, namespace: str, pod: str, port: int, own: int) -> None:
        command = [
            "kubectl",
            "port-forward",
            "-n",
            namespace,
            f"pod/{pod}",
            f"{own or ''}:{port}",
            "--address=127.0.0.1",
        ]
        try:
            self._process = subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, errors="replace"
            )
        except FileNotFoundError:
            raise KubectlError("", NO_KUBECTL) from None
        assert self._process.stdout is not None, "it is a pipe"
        if not select.select([self._process.stdout], [], [], SECONDS)[0]:
            self.__exit__()
            raise KubectlError("Timeout", f"no answer within {SECONDS:g} s")
        match = FORWARDED.match(self._process.stdout.readline())
        if match is None:
            raise _error(self._process.communicate()[1])
        self.port = int(match[1])

    def wait(self) -> None:
        """Block until the connection to the pod is lost."""
        self._process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.communicate()


def namespace() -> str:
    """Return the namespace of the current context. Raises KubectlError."""
    return output("config", "view", "--minify", "-o", "jsonpath={..namespace}").strip() or "default"


def get(path: str, seconds: float | None = None) -> Any:
    """Return the JSON at an API path. Raises KubectlError."""
    return _json(output("get", "--raw", path, seconds=seconds), path)


def post(path: str, body: str) -> Any:
    """Post JSON to an API path, and return the response. Raises KubectlError."""
    return _json(output("create", "--raw", path, "-f", "-", text=body), path)


def transfer(arguments: Sequence[str], stdin: Path | None) -> bytes:
    """Run kubectl without a timeout, with a file as its input, and return its output. Raises KubectlError."""
    with ExitStack() as stack:
        source = stack.enter_context(stdin.open("rb")) if stdin else subprocess.DEVNULL
        done = subprocess.run(["kubectl", *arguments], stdin=source, capture_output=True, check=False)
    if done.returncode:
        raise _error(done.stderr.decode(errors="replace").partition(EXEC_FAILED)[0])
    return done.stdout


def _json(text: str, path: str) -> Any:
    try:
        return bounded_reading.json_value(text.encode(), MAX_VALUES)
    except ValueError:
        raise KubectlError("", f"{path}: returned invalid JSON") from None


def output(*arguments: str, text: str | None = None, seconds: float | None = None) -> str:
    """Run kubectl, with `text` as its input, and return its output. Raises KubectlError."""
    seconds = seconds or SECONDS
    try:
        done = subprocess.run(
            ["kubectl", *arguments], input=text, capture_output=True, errors="replace", timeout=seconds, check=False
        )
    except FileNotFoundError:
        raise KubectlError("", NO_KUBECTL) from None
    except subprocess.TimeoutExpired:
        raise KubectlError("Timeout", f"no answer within {seconds:g} s") from None
    if done.returncode:
        raise _error(done.stderr)
    return done.stdout


def _error(stderr: str) -> KubectlError:
    match = ERROR.search(stderr)
    if match:
        return KubectlError(match["reason"], printable(match["message"].strip()))
    if match := INVALID.search(stderr):
        return KubectlError("Invalid", printable(" ".join(match[0].split())))
    last = (stderr.strip().splitlines() or ["no reason given"])[-1]
    return KubectlError("", printable(f"kubectl: {last.removeprefix('error: ')}"))
