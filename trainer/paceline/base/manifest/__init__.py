"""Read YAML manifests, keeping line numbers for error messages."""

import re
from pathlib import Path
from typing import Any

import yaml

from paceline.base.files import bounded_reading
from paceline.base.files.bounded_reading import MIB
from paceline.base.manifest import cluster_checks
from paceline.base.manifest import nodes as manifest_nodes
from paceline.base.manifest.nodes import BadYaml
from paceline_core.errors import SpecError
from paceline_core.manifest import validation
from paceline_core.spec import KIND, DistributedTraining

MAX_BYTES = MIB  # File size limit. Kubernetes accepts little more than this.
Lines = dict[tuple[str | int, ...], int]  # The 1-based line number of each field path.
Document = tuple[yaml.Node, dict[str, Any]]
# A `fieldPath` to the pod index of Kubeflow, Kubernetes' own controllers, JobSet or Volcano.
FOREIGN_INDEX = re.compile(r"metadata\.\w+\['([\w.]*(?:kubeflow\.org|kubernetes\.io|k8s\.io|volcano\.sh)/\S*index)'\]")


def read(path: Path) -> DistributedTraining:
    """Read the single DistributedTraining in a file. Raises SpecError with the line of each problem."""
    return one(text(path), path)


def text(path: Path) -> str:
    """Read the text of a file or pipe that the user named. Raises SpecError."""
    return decoded(bounded_reading.given(path, MAX_BYTES), path)


def decoded(data: bytes, path: Path) -> str:
    """Decode a file's contents. Raises SpecError if they are not UTF-8."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise SpecError([f"{path}:{line}: is not a UTF-8 text file"]) from None


def one(written: str, path: Path) -> DistributedTraining:
    """Parse the single DistributedTraining in the text read from `path`. Raises SpecError."""
    trainings = every(written, path)
    if len(trainings) != 1:
        raise SpecError([f"{path}: holds {len(trainings)} trainings; `paceline run` takes exactly one"])
    return trainings[0]


def document(written: str, path: Path) -> dict[str, Any]:
    """Validate the single DistributedTraining in a text, and return it as it was written. Raises SpecError."""
    count = len(every(written, path))
    if count != 1:
        raise SpecError([f"{path}: holds {count} trainings; give each a file of its own"])
    return _documents(written, path)[0][1]


def partial(path: Path) -> dict[str, Any]:
    """Read a file with some of a DistributedTraining's fields, without validating them. Raises SpecError."""
    (_, first), *others = _documents(text(path), path)
    if others:
        raise SpecError([f"{path}: holds several objects; keep only the part of a {KIND}"])
    return first


def every(written: str, path: Path) -> list[DistributedTraining]:
    """Parse every DistributedTraining in the text read from `path`. Raises SpecError."""
    trainings = []
    messages = []
    for node, data in _documents(written, path):
        problems = validation.problems(data)
        if data.get("kind") not in (None, KIND):
            problems = [p for p in problems if p.path == ("kind",)]  # The wrong kind causes all other problems.
        lines = _lines(node)
        messages += [f"{path}:{_line(lines, p.path)}: {p}" for p in problems]
        if not problems:
            trainings.append(_training(node, data, path))
    if messages:
        raise SpecError(messages)
    return trainings


def check_for_cluster(written: str, path: Path) -> None:
    """Raise SpecError if a cluster would refuse one of the valid trainings in a text that names an image."""
    messages = []
    for node, data in _documents(written, path):
        spec = validation.training(data).spec
        lines = _lines(node)
        problems = cluster_checks.problems(data, spec) if cluster_checks.has_image(spec) else []
        messages += [f"{path}:{_line(lines, problem.path)}: {problem}" for problem in problems]
    if messages:
        raise SpecError(messages)


def other_objects(written: str, path: Path) -> list[str]:
    """Return the kind and name of each object beside the trainings in a text. Raises SpecError."""
    others = (data for _, data in _objects(written, path) if _is_other(data))
    return [f"{data['kind']} {data.get('metadata', {}).get('name', 'without a name')}" for data in others]


def warnings(written: str, path: Path) -> list[str]:
    """Return a warning for each pod index that a training reads, but that only another operator sets."""
    return [
        f"{path}:{node.start_mark.line + 1}: Paceline does not set {match[1]}, so the value is empty; read the label "
        "paceline.dev/ordinal, or under `launcher: Command` write `value: $(RANK)`"
        for document, _ in _documents(written, path)
        for node in sorted(manifest_nodes.nodes(document), key=lambda node: node.start_mark.line)
        if isinstance(node, yaml.ScalarNode) and (match := FOREIGN_INDEX.fullmatch(node.value))
    ]


def _is_other(data: dict[str, Any]) -> bool:
    """Return True for a Kubernetes object that is not a training, and not one with a misspelt kind either."""
    is_object = data.get("kind") and data.get("apiVersion") and isinstance(data.get("metadata", {}), dict)
    return bool(is_object) and data["kind"] != KIND and "paceline" not in str(data["apiVersion"])


def _training(node: yaml.Node, data: Any, path: Path) -> DistributedTraining:
    try:
        manifest_nodes.check_finite(node)  # Only pass-through fields need this; validation has covered the others.
    except BadYaml as error:
        raise SpecError([f"{path}:{error.line}: {error}"]) from None
    return validation.training(data)


def _documents(written: str, path: Path) -> list[Document]:
    """Return the trainings in a text. If it has none, return its other objects, so that their kind is refused."""
    objects = _objects(written, path)
    return [(node, data) for node, data in objects if not _is_other(data)] or objects


def _objects(written: str, path: Path) -> list[Document]:
    try:
        nodes = [node for document in manifest_nodes.compose(written) for node in manifest_nodes.objects(document)]
        documents = [(node, manifest_nodes.data(node)) for node in nodes]
    except BadYaml as error:
        raise SpecError([f"{path}:{error.line}: {error}"]) from None
    if not documents:
        raise SpecError([f"{path}: is empty; it should hold a {KIND}"])
    for node, data in documents:
        if not isinstance(data, dict):
            line = node.start_mark.line + 1
            raise SpecError([f"{path}:{line}: should hold a {KIND} with apiVersion, kind, metadata and spec"])
    return documents


def _lines(node: yaml.Node, path: tuple[str | int, ...] = ()) -> Lines:
    lines: Lines = {path: node.start_mark.line + 1}
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            lines |= _lines(value, (*path, key.value)) | {(*path, key.value): key.start_mark.line + 1}
    elif isinstance(node, yaml.SequenceNode):
        for index, value in enumerate(node.value):
            lines |= _lines(value, (*path, index))
    return lines


def _line(lines: Lines, path: tuple[str | int, ...]) -> int:
    """Return the line of a field, or of its nearest ancestor if the field is missing."""
    while path not in lines:
        path = path[:-1]
    return lines[path]
