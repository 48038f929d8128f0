"""Writes the chart's README.md from its values and their comments. With --check, only says whether it is current."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import yaml

CHART = Path(__file__).parents[1] / "charts/paceline"
TARGET = CHART / "README.md"
DOCS = "../../docs"
HEAD = f"""# paceline

Installs the operator that runs a `DistributedTraining`: one PyTorch model, trained on many machines from one YAML file.

```sh
helm install paceline charts/paceline -n paceline-system --create-namespace
helm test paceline -n paceline-system   # a small real training, from its creation to its end
```

[Paceline on Kubernetes]({DOCS}/kubernetes.md) and [monitoring]({DOCS}/monitoring.md) say more. This page is written by
`make docs` from `values.yaml`; do not edit.

| value | default | meaning |
|---|---|---|
"""


def rows() -> Iterator[str]:
    """One row for each value."""
    text = (CHART / "values.yaml").read_text()
    root = yaml.compose(text)
    assert isinstance(root, yaml.MappingNode), "values are a mapping"
    yield from _rows(root, text.splitlines(), "")


def _rows(node: yaml.MappingNode, lines: list[str], path: str) -> Iterator[str]:
    for key, value in node.value:
        name, about = f"{path}{key.value}", _comment(lines, key.start_mark.line)
        if isinstance(value, yaml.MappingNode) and value.value and not value.flow_style:
            if about:
                yield f"| `{name}` | | {about} |\n"
            yield from _rows(value, lines, f"{name}.")
        else:
            default = yaml.safe_load(yaml.serialize(value))
            yield f"| `{name}` | `{json.dumps(default)}` | {about} |\n"


def _comment(lines: list[str], line: int) -> str:
    """The comment right above a line."""
    found: list[str] = []
    while line > 0 and lines[line - 1].strip().startswith("#"):
        line -= 1
        found.insert(0, lines[line].strip().lstrip("# "))
    return " ".join(found)


def main() -> int:
    """Write or check."""
    text = HEAD + "".join(rows())
    if "--check" not in sys.argv:
        TARGET.write_text(text)
        return 0
    if not TARGET.exists() or TARGET.read_text() != text:
        print(f"{TARGET} is not what values.yaml says: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
