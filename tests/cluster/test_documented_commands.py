"""Every cluster command in the docs works against a running training."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.cluster.conftest import (
    HOME,
    OWN_ONLY,
    ROOT,
    SETTINGS,
    SYSTEM,
    Trainings,
    checkpoint_volume,
    container_of,
    example,
    inside,
    install,
    kubectl,
    linear,
    temporary_namespace,
    wait_for,
)
from tests.support.charts_monitoring import snippet

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("documented-commands"), OWN_ONLY]
RUNBOOKS = sorted((ROOT / "docs/runbooks").glob("Paceline*.md"))
NAME = "digits-checkpoint"
OTHERS = "registry.example.com/team"
# A user's shell in the test's namespace. It continues when a search finds nothing, and awaits and ends background commands.
# If a page shows two ways to install or start the same thing, the second replaces the first.
SHELL = """
set -meuo pipefail
trap 'for job in $(jobs -p); do kill -- -$job; done' EXIT
paceline() {{ {paceline} "$@"; }}
grep() {{ command grep "$@" || true; }}
kubectl() {{
    [[ $1 != apply ]] || command kubectl -n {namespace} delete dt --all
    command kubectl -n {namespace} "$@"
}}
helm() {{
    [[ $1 != install ]] || command helm uninstall paceline -n paceline-system --wait --ignore-not-found
    command helm "$@"
}}
listening() {{ until (: </dev/tcp/localhost/$1) 2>/dev/null; do sleep 0.1; done; }}
set -x
"""
STACK = """
apiVersion: monitoring.coreos.com/v1
kind: Prometheus
metadata: {name: kube-prometheus-stack, namespace: default}
spec:
  podMonitorSelector: {matchLabels: {release: kube-prometheus-stack}}
"""


def lines(page: Path) -> list[str]:
    """Return a page's cluster commands, without the options that keep a command running."""
    blocks = "\n".join(re.findall(r"```sh\n(.*?) *```", page.read_text(), re.DOTALL)).replace("\\\n", " ")
    typed = [line.strip().replace(" --watch", "") for line in blocks.splitlines() if ".venv/bin/" not in line]
    return [re.sub(r"(port-forward .* (\d+) &)$", r"\1 listening \2", line) for line in typed]


def run(typed: list[str], namespace: str, folder: Path = ROOT) -> str:
    """Run the commands in one shell in the cluster's network, and return the trace and output."""
    shell = SHELL.format(namespace=namespace, paceline=ROOT / ".venv/bin/paceline")
    called = inside("bash", "-c", shell + "\n".join(typed))
    done = subprocess.run(called, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.fixture(scope="module")
def prometheus_operator(cluster: None) -> Iterator[None]:
    """Install the Prometheus Operator's CRDs and a Prometheus like kube-prometheus-stack's."""
    kinds = ("podmonitors", "servicemonitors", "prometheusrules", "prometheuses")
    definitions = [f"--filename={HOME}/definitions/monitoring.coreos.com_{kind}.yaml" for kind in kinds]
    kubectl("apply", "--server-side", *definitions)
    try:
        # `kubectl wait` fails on a CRD that has no conditions yet.
        established = 'jsonpath={.items[*].status.conditions[?(@.type=="Established")].status}'
        wait_for(
            lambda: kubectl("get", *definitions, "-o", established, check=False).count("True") == len(kinds), "CRDs"
        )
        kubectl("apply", "-f", "-", text=STACK)
        yield
    finally:
        kubectl("delete", *definitions)


@pytest.fixture(scope="module")
def running(prometheus_operator: None) -> Iterator[str]:
    """The namespace of a training that takes minutes, and has a checkpoint."""
    manifest = example(NAME)
    container_of(manifest)["command"] = ["python", "-c", linear(steps=330, pause=2)]
    manifest["spec"]["parameterServer"]["replicas"] = 1
    manifest["spec"]["checkpoint"]["everySteps"] = 2
    with temporary_namespace("runbooks") as trainings, checkpoint_volume(trainings):
        trainings.apply(manifest)
        wait_for(lambda: trainings.status(NAME).get("checkpoint", {}).get("step"), "a checkpoint")
        yield trainings.namespace


@pytest.mark.parametrize("page", [page for page in RUNBOOKS if lines(page)], ids=lambda p: p.stem)
def test_runbook_commands_run(running: str, page: Path, tmp_path: Path) -> None:
    namespace = SYSTEM if "Operator" in page.stem else running
    run([line.replace("NAMESPACE", namespace).replace("NAME", NAME) for line in lines(page)], namespace, tmp_path)


def test_security_page_commands_show_tls_in_effect(running: str) -> None:
    typed = "\n".join(lines(ROOT / "docs/security.md")).replace("NAME", NAME)
    typed = typed.replace("grep -i alert", "grep -i alert || true")  # OpenSSL, too, fails when it is refused
    output = run([typed], running)
    for words in (r"ca\.pem: +\d+ bytes", "notAfter=", "certificate required", r"peers_rejected_total\{.*\} [1-9]"):
        assert re.search(words, output), output


def test_operations_page_commands_run(running: str) -> None:
    """This must be the last test that needs the running training."""
    output = run([line.replace("NAME", NAME) for line in lines(ROOT / "docs/operations.md")], running)
    assert f"{NAME} condition met" in output, output


@pytest.mark.exclusive
def test_monitoring_page_commands_install_the_monitors(prometheus_operator: None, tmp_path: Path) -> None:
    (tmp_path / "charts").symlink_to(ROOT / "charts")
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(snippet("values", "prometheus-operator")))
    try:
        output = run(lines(ROOT / "docs/monitoring.md"), "default", tmp_path)
        assert re.search("podMonitorSelector:\n +matchLabels:\n +release: kube-prometheus-stack", output), output
        selected = ("-n", SYSTEM, "-l", "release=kube-prometheus-stack", "-o", "name")
        monitors = kubectl("get", "podmonitor,servicemonitor,prometheusrule", *selected).split()
        assert len(monitors) == 3, monitors
    finally:
        install(SETTINGS)


@pytest.mark.exclusive
@pytest.mark.scalable  # The sweep runs it with the full trainer image.
@pytest.mark.timeout(1800)
def test_kubernetes_page_commands_build_install_and_train(trainings: Trainings) -> None:
    """Run them with the project's image names, and with the same images under another registry."""
    typed = lines(ROOT / "docs/kubernetes.md")
    for line in (line for line in typed if "make images" in line):
        build = line.replace("make images", "tests/cluster/images build")  # the same, with this machine's base image
        subprocess.run(["bash", "-c", build], cwd=ROOT, check=True, timeout=600)
    for name in ("operator", "trainer"):  # there is no registry to push them to
        tagged = (f"localhost/paceline/{name}:0.7.0", f"{OTHERS}/{name}:0.7.0")
        subprocess.run(
            inside(
                "ctr", "-a", str(HOME / "state/containerd.sock"), "-n", "k8s.io", "images", "tag", "--force", *tagged
            ),
            check=True,
        )
    try:
        output = run([line for line in typed if "make images" not in line], trainings.namespace)
        (accuracy,) = re.findall(r"test accuracy ([\d.]+)%", output)
        assert float(accuracy) >= 97
        assert f"{OTHERS}/operator" in kubectl("get", "deploy", "-n", SYSTEM, "-o", "yaml")
    finally:
        install(SETTINGS)
