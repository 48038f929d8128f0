"""If a plain pod can run an image, it trains under the launcher Command."""

import subprocess
from pathlib import Path

import pytest

from tests.cluster import monitoring
from tests.cluster.conftest import (
    IMAGE,
    OWN_ONLY,
    SETTINGS,
    STOCK_IMAGE,
    checkpoint_volume,
    container_of,
    images,
    install,
    kubectl,
    once,
    training,
    wait_for,
)
from tests.cluster.test_submit import a_user
from tests.support import old_environments
from tests.support.wheels import write_requirements

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), OWN_ONLY]
CONDA_IMAGE = "localhost/conda:1"
# It trains until the test creates /tmp/finish in any pod.
SCRIPT = """
import os, pathlib, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
print("uid", os.getuid(), "python %d.%d" % sys.version_info[:2], "torch", torch.__version__, flush=True)
pathlib.Path("/tmp/pid").write_text(str(os.getpid()))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
ends = torch.zeros(1)
while not ends:
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    time.sleep(0.1)
    ends += pathlib.Path("/tmp/finish").exists()
    dist.all_reduce(ends)
"""
# No glibc and no Python. Paceline's own processes could load neither the preloaded library nor anything else from it.
MUSL = """
FROM localhost/paceline-debian AS tools
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends busybox-static musl-tools
RUN mkdir -p /image/bin /image/lib /image/tmp && cp /bin/busybox /image/bin && cp -L /lib/ld-musl-* /image/lib \\
 && for name in sh sleep env touch cat; do ln -s busybox /image/bin/$name; done \\
 && echo 'int puts(const char *); int main(void) { puts("a step with musl"); }' | musl-gcc -xc -o /image/bin/step - \\
 && echo 'void only_in_this_image(void); void (*use)(void) = only_in_this_image;' >preloaded.c \\
 && musl-gcc -shared -fPIC -o /image/lib/preloaded.so preloaded.c \\
 && printf '#!/bin/sh\\nenv; unset LD_PRELOAD; echo $$ >/tmp/pid\\nuntil [ -e /tmp/finish ]; do step; sleep 1; done\\n' \\
    >/image/bin/train && chmod +x /image/bin/train
FROM scratch
COPY --from=tools /image /
ENV PATH=/bin LD_PRELOAD=/lib/preloaded.so PYTHONHOME=/nowhere
WORKDIR /workspace
"""


def build(folder: Path, name: str, *lines: str) -> str:
    (folder / "Dockerfile").write_text("\n".join(lines))
    images("add", folder, name)
    return name


@pytest.fixture
def conda_image(cluster, tmp_path):
    """An image with Python 3.10 and torch 2.4 in /opt/conda, which is not on its PATH, and with no other Python."""

    def create():
        environment = old_environments.python_of(old_environments.NGC_2024).parents[1]
        (tmp_path / "conda").mkdir()
        subprocess.run(["cp", "-a", "--reflink=auto", environment, tmp_path / "conda/env"], check=True)
        lines = [
            "FROM localhost/paceline-debian",
            "RUN rm -r /usr/bin/python* /opt/python",
            "COPY env /opt/conda",
            "WORKDIR /workspace",
        ]
        return build(tmp_path / "conda", CONDA_IMAGE, *lines)

    return once(tmp_path, CONDA_IMAGE, create)


@pytest.fixture
def baseline(trainings):
    """The trainings of a namespace that allows root."""
    kubectl("label", "namespace", trainings.namespace, "--overwrite", "pod-security.kubernetes.io/enforce=baseline")
    return trainings


def job(name, image, command, workers=2):
    manifest = training(name, command, workers=workers, strategy="AllReduce")
    manifest["spec"]["workers"]["launcher"] = "Command"
    container_of(manifest)["image"] = image
    return manifest


def torchrun(python):
    return [python, "-m", "torch.distributed.run", "--no-python", python, "-c", SCRIPT]


def survives_a_kill(trainings, name):
    """Kill a process of worker 1, let the job finish after a restart in place, and return its status."""
    in_pod = lambda pod, line: trainings.kubectl("exec", f"{name}-{pod}", "-c", "trainer", "--", "sh", "-c", line)  # noqa: E731
    before = {pod["metadata"]["uid"] for pod in trainings.pods(name)}
    in_pod("worker-1", "until [ -s /tmp/pid ]; do sleep 1; done; kill -9 $(cat /tmp/pid)")
    for pod in ("worker-0", "worker-1"):
        wait_for(lambda pod=pod: "restart 1 begins" in trainings.log(f"{name}-{pod}"), "the restart")
    assert {pod["metadata"]["uid"] for pod in trainings.pods(name)} == before
    for pod in ("worker-0", "worker-1"):
        trainings.kubectl("exec", f"{name}-{pod}", "--", "touch", "/tmp/finish", check=pod == "worker-0")
    status = trainings.wait(name)
    assert (status["phase"], status["restarts"], status["inPlaceRestarts"]) == ("Succeeded", 1, 1), status["message"]
    return status


def test_old_conda_environment_off_the_path_trains_as_root_and_is_measured(baseline, conda_image):
    baseline.apply(job("conda", conda_image, torchrun("/opt/conda/bin/python")))
    wait_for(lambda: baseline.status("conda").get("step"), "a measured step")
    assert "uid 0 python 3.10 torch 2.4" in baseline.log("conda-worker-0")
    (coordinator,) = baseline.pods("conda", "coordinator")
    assert coordinator["spec"]["containers"][0]["image"].startswith("localhost/paceline/runtime:")
    assert survives_a_kill(baseline, "conda")["ranks"] == 2


@pytest.mark.exclusive
def test_prometheus_has_the_gradient_latency_of_each_rank_on_torch_2_4(baseline, conda_image, tmp_path):
    image = build(tmp_path, "localhost/old-torch:1", f"FROM {conda_image}", "ENV PATH=/opt/conda/bin:/usr/bin:/bin")
    monitoring.load_image()
    with monitoring.prometheus() as api:
        baseline.apply(job("old", image, torchrun("python")))
        query = 'paceline_worker_gradient_latency_seconds_count{training="old"} > 0'
        wait_for(lambda: {labels["worker"] for labels, _ in api.ask(query)} == {"0", "1"}, "both ranks")
        survives_a_kill(baseline, "old")


def test_shell_script_in_an_image_with_musl_and_no_python_trains_unmeasured(baseline, tmp_path):
    baseline.apply(job("musl", build(tmp_path, "localhost/musl:1", MUSL), ["train"]))
    wait_for(lambda: "a step with musl" in baseline.log("musl-worker-1"), "a step")
    seen = baseline.log("musl-worker-1").splitlines()
    assert {"PATH=/bin", "LD_PRELOAD=/lib/preloaded.so", "PYTHONHOME=/nowhere"} <= set(seen)
    assert not [line for line in seen if line.startswith(("LC_", "PACELINE_HIDDEN"))]
    survives_a_kill(baseline, "musl")
    assert "NotMeasured" in baseline.kubectl("get", "events", "--field-selector=type=Warning")


def test_restricted_namespace_admits_other_users_and_advises_on_root(trainings, tmp_path):
    once(tmp_path, STOCK_IMAGE, lambda: images("stock"))
    writes_home = ["sh", "-ec", "mkdir -p ~/.cache/download"]
    trainings.apply(job("root", STOCK_IMAGE, writes_home, workers=1))
    manifest = job("user", IMAGE, writes_home, workers=1)
    container_of(manifest)["securityContext"] = {"capabilities": {"add": ["NET_BIND_SERVICE"]}}
    container_of(manifest)["env"] = [{"name": "HOME", "value": "/usr"}]
    trainings.apply(manifest)
    assert trainings.wait("user")["phase"] == "Succeeded"
    status = trainings.wait("root")
    assert (status["reason"], status["restarts"]) == ("UnsupportedImage", 0)
    assert "runAsUser: 1000" in status["message"]


def test_submit_installs_requirements_for_an_old_python_as_root(baseline, conda_image, tmp_path):
    image = build(tmp_path, "localhost/old-torch:1", f"FROM {conda_image}", "ENV PATH=/opt/conda/bin:/usr/bin:/bin")
    user = a_user(baseline, tmp_path, "alice", "--clusterrole=edit")
    (user.folder / "old.py").write_text(
        "import tiny, torch; open('answer', 'w').write(f'{tiny.ANSWER} {torch.__version__}')"
    )
    write_requirements(user.folder, "torch")
    with checkpoint_volume(baseline):
        options = f"--name old --workers 1 --image {image} --follow --storage pvc://checkpoints/team"
        user.paceline(f"submit {options} -- python old.py")
        user.paceline("download old")
    (answer,) = user.folder.rglob("answer")
    assert answer.read_text().startswith("42 2.4")


@pytest.mark.exclusive
def test_cluster_without_a_runtime_image_uses_the_images_paceline_and_may_refuse_root(baseline, tmp_path):
    once(tmp_path, STOCK_IMAGE, lambda: images("stock"))
    try:
        install(
            SETTINGS | {"runtime": {"image": "localhost/missing:1", "pullPolicy": "Never"}, "refuseRootImages": True}
        )
        baseline.apply(job("built-in", IMAGE, ["true"]))
        baseline.apply(job("root", STOCK_IMAGE, ["true"]))
        status = baseline.wait("built-in")
        assert (status["phase"], status["restarts"], status.get("injection")) == ("Succeeded", 0, None)
        assert "its image would run as root" in baseline.wait("root")["message"]
    finally:
        install(SETTINGS)
