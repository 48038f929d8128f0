"""Default images and links never name an account that the project does not own."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from paceline import __version__
from tests.support.charts_chart import CHART, files, of_kind, render

ROOT = CHART.parents[1]
FOREIGN_ACCOUNT = r"(ghcr\.io|github\.com|githubusercontent\.com)/paceline"
MAY_NAME_IT = ("CHANGELOG.md", "tests")
LINKED = {"prometheusRule": {"enabled": True}, "dashboards": {"enabled": True}}


def test_no_shipped_file_names_the_foreign_account() -> None:
    excluded = [f":!{path}" for path in MAY_NAME_IT]
    command = ["git", "grep", "-lE", FOREIGN_ACCOUNT, "--", ".", *excluded]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("", "")


@pytest.mark.parametrize("example", sorted((ROOT / "manifests/examples").glob("*.yaml")), ids=lambda path: path.stem)
def test_examples_use_the_local_image(example: Path) -> None:
    assert set(re.findall(r"image: (\S+)", example.read_text())) == {f"localhost/paceline/trainer:{__version__}"}


@pytest.mark.parametrize(
    ("values", "operator", "trainer"),
    [
        ({}, "localhost/paceline/operator:{v}", "localhost/paceline/trainer:{v}"),
        ({"image": {"registry": "r.test:5000/a/"}}, "r.test:5000/a/operator:{v}", "r.test:5000/a/trainer:{v}"),
        ({"image": {"repository": "r/op", "tag": "7"}, "trainer": {"image": "r/tr:2"}}, "r/op:7", "r/tr:2"),
        ({"image": {"registry": "r.test", "repository": "r/op"}}, "r/op:{v}", "r.test/trainer:{v}"),
    ],
    ids=["default", "registry", "released values", "repository wins"],
)
def test_chart_images_follow_registry_and_overrides(values: dict[str, Any], operator: str, trainer: str) -> None:
    objects = render(values)
    (deployment,) = of_kind(objects, "Deployment")
    (test_pod,) = of_kind(objects, "Pod")
    for pod in (deployment["spec"]["template"], test_pod):
        assert pod["spec"]["containers"][0]["image"] == operator.format(v=__version__)
    assert f"--image={trainer.format(v=__version__)}" in test_pod["spec"]["containers"][0]["args"]


@pytest.mark.parametrize(
    ("docs_url", "prefix"),
    [("", "docs/"), ("https://git.test/docs", "https://git.test/docs/"), ("http://git.test/", "http://git.test/")],
)
def test_links_start_with_the_docs_url(docs_url: str, prefix: str) -> None:
    values = {"monitoring": LINKED | {"docsUrl": docs_url}}
    objects = render(values)
    (rules,) = of_kind(objects, "PrometheusRule")
    alerts = [rule for group in rules["spec"]["groups"] for rule in group["rules"] if "alert" in rule]
    runbooks = [alert["annotations"]["runbook_url"] for alert in alerts]
    assert runbooks == [f"{prefix}runbooks/{alert['alert']}.md" for alert in alerts]

    dashboards = "".join(text for config_map in of_kind(objects, "ConfigMap") for text in config_map["data"].values())
    pages = re.findall(r'"url": "([^"]*\.md)"', dashboards)
    assert pages
    assert [page for page in pages if not page.startswith(prefix)] == []
    assert ("monitoring.docsUrl is empty" in files(values)["paceline/templates/NOTES.txt"]) == (not docs_url)


@pytest.mark.parametrize(("prefix", "tagged"), [("", "localhost/paceline"), ("r.test/team", "r.test/team")])
def test_build_tags_the_images_with_the_prefix(prefix: str, tagged: str, tmp_path: Path) -> None:
    builder = tmp_path / "builder"
    builder.write_text('#!/bin/sh\necho "$@"\n')
    builder.chmod(0o755)
    environment = {"PATH": os.environ["PATH"], "BUILDER": str(builder), "IMAGE_PREFIX": prefix}
    built = subprocess.run([ROOT / "images/build"], env=environment, capture_output=True, text=True, check=True)
    expected = [f"{tagged}/{name}:{__version__}" for name in ("operator", "runtime", "trainer")]
    assert re.findall(r" -t (\S+)", built.stdout) == expected


@pytest.mark.slow
def test_trainer_image_keeps_the_base_images_torch_and_forks_by_default(tmp_path: Path) -> None:
    (tmp_path / "pins.txt").write_text("torch==1.0\nnumpy==1.0\nnot-in-the-base==1.0\n")
    folder = tmp_path / "environment"
    variables = {"PATH": f"{folder}/bin:{Path(sys.executable).parent}:{os.defpath}", "PIP_NO_INDEX": "1"}
    subprocess.run([ROOT / "images/create-environment", folder, tmp_path / "pins.txt"], env=variables, check=True)
    assert (folder / "constraints.txt").read_text() == "not-in-the-base==1.0\n"
    subprocess.run([folder / "bin/pip", "install", "--no-deps", "torch>=2.8.0a0"], env=variables, check=True)
    for choice, method in (("", "fork"), ("mp.set_start_method('spawn')", "spawn")):
        script = f"import multiprocessing as mp\n{choice}\nprint(mp.get_start_method())"
        assert subprocess.check_output([folder / "bin/python", "-c", script], env=variables, text=True) == f"{method}\n"


@pytest.mark.parametrize(
    ("version", "is_supported"), [("2.7.1", False), ("2.8.0a0+5228986c39.nv25.06", True), ("2.16.0+cpu", True)]
)
def test_pip_keeps_a_supported_torch(version: str, is_supported: bool) -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    (torch,) = (each for each in map(Requirement, extras["trainer"]) if each.name == "torch")
    assert torch.specifier.contains(version) == is_supported
