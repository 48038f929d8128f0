"""Images without Paceline: they get a copy of it and train, or are refused at once."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import (
    IMAGE,
    OWN_ONLY,
    ROOT,
    SETTINGS,
    STOCK_IMAGE,
    Trainings,
    checkpoint_volume,
    container_of,
    images,
    in_image,
    install,
    linear,
    once,
    training,
    wait_for,
)
from tests.cluster.test_submit import HELPER, a_user, final_weight
from tests.support.cluster_training import local_sha
from tests.support.wheels import write_requirements

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), OWN_ONLY]
DIGITS = ["python", "-m", "paceline.examples.digits", "--epochs", "1", "--save", "/dev/shm/weights.safetensors"]
DDP = (Path(__file__).parents[2] / "trainer/paceline/examples/ddp.py").read_text()
SITE_PACKAGES = f"/opt/python/lib/python{(ROOT / '.python-version').read_text().strip()}/site-packages"
PRINT_VERSIONS = """
import importlib.util, pydantic, safetensors
print("versions", pydantic.VERSION, safetensors.__version__, importlib.util.find_spec("msgspec") is not None, flush=True)
"""


@pytest.fixture
def stock(cluster: None, tmp_path: Path) -> None:
    once(tmp_path, STOCK_IMAGE, lambda: images("stock"))


def derived(tmp_path: Path, name: str, *lines: str) -> str:
    """Build the stock image with more lines in its Dockerfile, and return its name."""
    (tmp_path / "Dockerfile").write_text("\n".join([f"FROM {STOCK_IMAGE}", *lines]))
    images("add", tmp_path, f"localhost/{name}:1")
    return f"localhost/{name}:1"


def under_command(name: str, script: str, arguments: str) -> dict[str, Any]:
    """Return a training whose command replaces PYTHONPATH, and starts two ranks of this script.

    The tests' trainer image has its packages in /opt/links.
    """
    launch = (
        f"PYTHONPATH=/opt/links python3 -m torch.distributed.run --standalone --nproc-per-node=2 train.py {arguments}"
    )
    manifest = training(
        name, ["sh", "-ec", f'cd /dev/shm; printf %s "$0" >train.py; {launch}', script], strategy="AllReduce"
    )
    manifest["spec"]["workers"]["launcher"] = "Command"
    manifest["spec"]["workers"]["processesPerReplica"] = 2
    return manifest


def succeeded(trainings: Trainings, manifest: dict[str, Any]) -> tuple[dict[str, Any], str]:
    """Run a training, and return its status and the log of worker 0."""
    name = manifest["metadata"]["name"]
    trainings.apply(manifest)
    status = trainings.wait(name)
    log = trainings.log(f"{name}-worker-0")
    assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 0, 0), (status["message"], log)
    return status, log


def sha_in(log: str) -> str:
    (sha,) = re.findall(r"SHA-256 ([0-9a-f]{64})", log)
    return sha


def test_image_without_paceline_gets_a_copy_and_the_same_weights(trainings: Trainings, stock, tmp_path: Path) -> None:
    manifest = in_image(training("digits", DIGITS, workers=2, backoffLimit=0))
    read_only = {"readOnlyRootFilesystem": True}
    container_of(manifest)["securityContext"] = read_only
    server = {"containers": [{"name": "server", "securityContext": {**read_only, "runAsUser": 1234}}]}
    manifest["spec"]["parameterServer"]["template"] = {"spec": server}
    status, log = succeeded(trainings, manifest)
    container_of(manifest)["command"] = DIGITS[:-2]
    assert sha_in(log) == local_sha(manifest, tmp_path)
    assert (status["failures"], status["restartsByReason"]) == ([], {})
    assert log.count("the script gets Paceline's: ") == 1
    events = trainings.kubectl("get", "events", "--field-selector=reason=PacelineInjected")
    assert re.search(r"Normal .* the image lacks Paceline, .* localhost/paceline/runtime:", events), events


def test_command_in_an_image_without_paceline_is_measured(trainings: Trainings, stock) -> None:
    built_in = under_command("built-in", DDP, "--steps 40")
    built_in["spec"]["injectPaceline"] = "Never"
    _, expected = succeeded(trainings, built_in)
    status, log = succeeded(trainings, in_image(under_command("copied", DDP, "--steps 40")))
    assert sha_in(log) == sha_in(expected)
    assert (status["step"], status["ranks"]) == (40, 2)
    assert "Paceline's" not in log


def test_measured_script_keeps_the_images_old_packages(trainings: Trainings, stock, tmp_path: Path) -> None:
    old = ["pydantic==1.10.26", "safetensors==0.5.3", "--no-deps", "--target", str(tmp_path / "old")]
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--isolated", *old], check=True, env={})
    image = derived(tmp_path, "old-packages", f"COPY old {SITE_PACKAGES}")

    script = DDP + PRINT_VERSIONS
    status, log = succeeded(trainings, in_image(under_command("measured", script, "--steps 60 --slow-rank 1"), image))
    assert re.findall(r"versions (\S+) (\S+) (True|False)", log) == [("1.10.26", "0.5.3", "False")] * 2
    assert status["slowestWorker"] == "worker-1"

    _, log = succeeded(trainings, in_image(training("trained", ["python", "-c", linear(5) + PRINT_VERSIONS]), image))
    assert re.search(r"pydantic (2\S+) \(instead of 1.10.26\).* safetensors (\S+) \(instead of 0.5.3\)", log), log
    assert "versions 2." in log


def test_submit_to_an_image_with_only_python3(trainings: Trainings, stock, tmp_path: Path) -> None:
    image = derived(tmp_path, "python3-only", f"RUN rm /usr/bin/python {SITE_PACKAGES}/numpy*")
    user = a_user(trainings, tmp_path, "alice", "--clusterrole=edit")
    (user.folder / "helper.py").write_text(HELPER + "import tiny\nGREETING += f' {tiny.ANSWER}'\n")
    write_requirements(user.folder, "torch", "paceline")
    submit = f"submit train.py --workers 1 --image {image} --follow"
    assert "--run-as-user" in user.paceline(f"{submit} --name root", code=1)

    assert "worker-0 | first 42 weight 10" in user.paceline(f"{submit} --run-as-user 1234 --name held")
    (results,) = user.folder.glob("runs/held-*")
    assert final_weight(results) == 10

    with checkpoint_volume(trainings):
        stored = f"{submit} --run-as-user 1234 --name stored --strategy Synchronous --storage pvc://checkpoints/team"
        assert "worker-0 | first 42 weight 10" in user.paceline(stored)
        assert final_weight(user.folder / user.paceline("download stored").splitlines()[-1].partition(":")[0]) == 10


def test_restart_in_place_does_not_copy_again(trainings: Trainings, stock) -> None:
    fails_once = "\nimport os\nif not os.path.exists('/tmp/failed'): open('/tmp/failed', 'w'); raise RuntimeError"
    script = linear(5).replace("    paceline.report(loss=loss)", fails_once.replace("\n", "\n    "))
    manifest = in_image(training("again", ["python", "-c", script], strategy="AllReduce"))
    manifest["spec"]["injectPaceline"] = "Always"
    trainings.apply(manifest)
    status = trainings.wait("again")
    assert (status["phase"], status["inPlaceRestarts"]) == ("Succeeded", 1), status["message"]
    (pod,) = trainings.pods("again", "worker")
    assert [(each["name"], each["restartCount"]) for each in pod["status"]["initContainerStatuses"]] == [
        ("paceline-runtime", 0)
    ]


OLD_TORCH = (
    r"mkdir -p /opt/old/torch-2.dist-info && printf 'Name: torch\nVersion: 2.4.1' >/opt/old/torch-2.dist-info/METADATA"
)
# An ELF header whose machine is AArch64.
FOREIGN = (
    r"cp /bin/true /tmp/arm && printf '\267' | dd of=/tmp/arm bs=1 seek=18 conv=notrunc && mv /tmp/arm /usr/bin/python"
)
REFUSED = {
    "no-python": (["RUN rm /usr/bin/python /usr/bin/python3"], "has no `python` or `python3` on its PATH; use an"),
    "old-torch": ([f"RUN {OLD_TORCH}", "ENV PYTHONPATH=/opt/old"], "has torch 2.4.1, but"),
    "foreign": ([f"RUN {FOREIGN}"], "its image is for another architecture than its node; build it"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_image_fails_without_a_restart(trainings: Trainings, stock, tmp_path: Path, name: str) -> None:
    lines, expected = REFUSED[name]
    trainings.apply(in_image(training(name, ["python", "-c", linear(5)]), derived(tmp_path, name, *lines)))
    status = trainings.wait(name)
    assert (status["reason"], status["attempt"], status["restarts"]) == ("UnsupportedImage", 0, 0), status["message"]
    assert expected in status["message"]


@pytest.mark.exclusive
def test_training_waits_until_the_runtime_image_is_corrected(trainings: Trainings) -> None:
    trainings.kubectl("patch", "serviceaccount", "default", "-p", '{"imagePullSecrets": [{"name": "of-team"}]}')
    manifest = training("waits", ["python", "-c", linear(5)])
    manifest["spec"]["injectPaceline"] = "Always"
    runtime = {"image": "localhost/missing:1", "pullPolicy": "Never", "imagePullSecrets": [{"name": "of-paceline"}]}
    try:
        install(SETTINGS | {"runtime": runtime})
        trainings.apply(manifest)
        wait_for(lambda: "localhost/missing:1 cannot be pulled" in trainings.status("waits").get("message", ""), "that")
        for pod in trainings.pods("waits"):
            assert pod["spec"]["imagePullSecrets"] == [{"name": "of-paceline"}, {"name": "of-team"}]
            assert pod["spec"]["containers"][0]["image"] == IMAGE
    finally:
        install(SETTINGS)
    status = trainings.wait("waits")
    assert (status["phase"], status["restarts"]) == ("Succeeded", 0), status["message"]
