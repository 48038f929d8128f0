"""With only a storage's address, a new user lists, compares and repeats deleted trainings, and enters a failed one."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.conftest import IMAGE, OWN_ONLY, Trainings, checkpoint_volume, wait_for
from tests.cluster.test_submit import User, a_user

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SCRIPT = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=float(sys.argv[-1]))
for _ in range(20):
    optimizer.zero_grad()
    (model(torch.randn(8, 4)) - 1).square().mean().backward()
    optimizer.step()
open("note.txt", "w").write(sys.argv[-1])
dist.destroy_process_group()
"""


@pytest.fixture
def user(trainings: Trainings, tmp_path: Path) -> User:
    return a_user(trainings, tmp_path, "alice", "--clusterrole=edit")


@OWN_ONLY
@pytest.mark.parametrize("kind", ["volume", "s3"])
def test_deleted_trainings_are_listed_compared_and_repeated(
    trainings: Trainings,
    user: User,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    kind: str,
) -> None:
    with ExitStack() as stack:
        storage, options = "pvc://checkpoints/runs", ""
        if kind == "s3":
            user.variables |= request.getfixturevalue("store")
            storage, options = "s3://team/runs", "--secret s3-credentials"
        else:
            stack.enter_context(checkpoint_volume(trainings))
        (user.folder / "train.py").write_text(SCRIPT)
        ids = []
        for rate in ("0.01", "0.03"):
            output = user.paceline(f"submit --storage {storage} {options} -- python train.py --lr {rate}")
            ids.append(re.search(r"its run ID is (\w{8})", output)[1])
            assert trainings.wait("train").items() >= {"phase": "Succeeded", "id": ids[-1]}.items()
            user.paceline(f"delete {ids[-1]}")

        new_user = a_user(trainings, tmp_path, "bob", "--clusterrole=edit")
        new_user.variables = user.variables

        def listed() -> list[dict]:
            return json.loads(
                next(line for line in new_user.paceline(f"list {storage} -o json").splitlines() if line[0] == "[")
            )

        second, first = listed()
        assert [(run["id"], run["phase"], run["step"]) for run in (first, second)] == [
            (each, "Succeeded", 20) for each in ids
        ]
        assert first["loss"] > second["loss"] > 0
        new_user.paceline(f"report {storage}/{ids[0]} {storage}/{ids[1]} -o both.html")
        differences = (new_user.folder / "both.html").read_text().split("<section")[1]
        assert re.findall("<td[^>]*>(.*?)</td>", differences)[-2:] == [
            f"python train.py --lr {rate}" for rate in ("0.01", "0.03")
        ]

        output = new_user.paceline(f"submit --from {storage}/{ids[0]}")
        assert f":alice: python train.py --lr 0.01\nrepeating: Image: {IMAGE}, digest sha256:" in output
        assert trainings.wait("train")["loss"] == pytest.approx(first["loss"], abs=0, rel=1e-12)
        if kind == "s3":  # On a volume, each command takes seconds to start its pod.
            assert [(run["exists"], run["step"]) for run in listed()] == [(True, 20), (False, 20), (False, 20)]
            (new_user.folder / "pyproject.toml").write_text(f'[tool.paceline]\nstorage = "{storage}"')
            assert re.search(
                r"Python 3\.\d+\.\d+, torch 2\.\S+, CUDA \S+, NCCL \S+, GPU none",
                new_user.paceline(f"describe {ids[1]}"),
            )
            new_user.paceline(f"logs {ids[0]}")
            new_user.paceline(f"download {ids[0]}")
            assert (new_user.folder / f"runs/train-{ids[0]}/note.txt").read_text() == "0.01"


def test_failed_pod_is_kept_so_that_its_failure_can_be_repeated(trainings: Trainings, user: User) -> None:
    manifest = user.paceline("submit --keep-failed-pods 1h --name train --dry-run -- sh -c 'cat /no/such || exit 4'")
    text = manifest.partition("would send")[0].replace("  runPolicy:\n", "  runPolicy:\n    backoffLimit: 0\n")
    trainings.apply(text)
    status = trainings.wait("train")
    assert "exit code 4; its last output: cat: /no/such: No such file" in status["message"]
    output = wait_for(
        lambda: re.search("1 of 1 worker pods are kept.*with: (.*)", user.paceline("describe train")), "the condition"
    )
    command = output[1].replace("-it ", "").split()
    assert "No such file" in user.run(*command, "-c", "cat /no/such || exit 4", code=4)

    trainings.kubectl(
        "patch", "dt", "train", "--type=merge", "-p", '{"spec": {"runPolicy": {"keepFailedPodsSeconds": 0}}}'
    )
    wait_for(
        lambda: [pod["status"]["phase"] for pod in trainings.pods("train", "worker")] == ["Failed"], "the pod's exit"
    )
