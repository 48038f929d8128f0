"""`make release VERSION=1.2.3`: the version everywhere, the changelog, and the packages in dist/. Uploads nothing."""

import os
import re
import shutil
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import helm_python

ROOT = Path(__file__).parents[1]
OTHERS = re.compile(
    r"\.ci/constraints\.txt|.*/go\.(mod|sum)|CHANGELOG\.md|.*\.(png|gz)|tests/releases/fixtures/.*"
    r"|benchmarks/(peers|slow_lines/__init__)\.py|docs/benchmarks\.md|.*/package-lock\.json|tests/cluster/test_own_images\.py"
)  # in which no version is Paceline's
GENERATED = (
    ["-m", "charts.dashboards"],
    ["-m", "paceline_operator.definition.crd"],
    *([f"docs/generate_{name}.py"] for name in ("reference", "metrics", "compatibility", "chart_readme")),
)
NEXT = """
{version} is written, and dist/ holds what people get:
{files}

What is left to do, in this order (CONTRIBUTING.md):
  git diff                                   read it
  .ci/run                                    must pass
  git commit -am "Paceline {version}"; git tag v{version}
  git push origin v{version}                     the release workflow then publishes it
"""


def main() -> int:
    """0 when everything is written."""
    version = sys.argv[1] if len(sys.argv) > 1 else ""
    if not re.fullmatch(r"\d+\.\d+\.\d+", version):
        print("which version? For example: make release VERSION=1.2.3", file=sys.stderr)
        return 2
    current = re.search(r'^version = "(.*)"', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    assert current is not None, "pyproject.toml has a version"
    for file in _files():
        text = file.read_text()
        if current[1] in text:
            file.write_text(text.replace(current[1], version))
    changelog = ROOT / "CHANGELOG.md"
    heading = f"## Unreleased\n\n## {version}, {datetime.now(UTC):%Y-%m-%d}\n"
    changelog.write_text(
        re.sub(rf"## Unreleased\n(\n## {re.escape(version)}\n)?", heading, changelog.read_text(), count=1)
    )
    for command in GENERATED:
        _python(*command)
    dist = ROOT / "dist"
    shutil.rmtree(dist, ignore_errors=True)
    _python("-m", "build", "--no-isolation", "--outdir", "dist")
    _python("-m", "twine", "check", "--strict", *map(str, dist.iterdir()))
    helm_python.package(str(ROOT / "charts/paceline"), destination=str(dist))
    files = "\n".join(f"  {file.name}" for file in sorted(dist.iterdir()))
    print(NEXT.format(version=version, files=files))
    return 0


def _files() -> list[Path]:
    names = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, check=True, capture_output=True, text=True
    ).stdout.splitlines()
    return [ROOT / name for name in names if not OTHERS.fullmatch(name)]


def _python(*command: str) -> None:
    """Run it with this repository's own modules."""
    path = os.pathsep.join(str(ROOT / name) for name in ("trainer", "operator", "."))
    subprocess.run([sys.executable, *command], cwd=ROOT, env=os.environ | {"PYTHONPATH": path}, check=True)


if __name__ == "__main__":
    sys.exit(main())
