"""Lists the public interfaces of the importable Paceline, one fact a line.

Run as a script in the root of a release, it writes that release's lists into the folder given as its argument.
"""

import argparse
import inspect
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import yaml

import paceline
from paceline import client
from paceline.cli import commands
from paceline.diagnosis.telemetry import metrics
from paceline_core.spec import DistributedTraining
from paceline_operator.observability.metrics import DECLARED

Schema = dict[str, Any]


def python_api(_: Path) -> Iterator[str]:
    for name in paceline.__all__:
        yield f"paceline.{name}"
        if inspect.isclass(getattr(paceline, name)):
            continue
        yield from _parameters(getattr(paceline, name), f"paceline.{name}")


def client_api(_: Path) -> Iterator[str]:
    for name in client.__all__:
        exported = getattr(client, name)
        yield from _parameters(exported, name)
        for attribute in (attribute for attribute in vars(exported) if not attribute.startswith("_")):
            yield f"{name}.{attribute}"
            if inspect.isroutine(method := getattr(exported, attribute)):
                yield from _parameters(method, f"{name}.{attribute}")


def command_line(_: Path) -> Iterator[str]:
    return _arguments(commands._parser(), "paceline")


def resource_fields(root: Path) -> Iterator[str]:
    """List the fields that the API server accepts, with the status."""
    crd = yaml.safe_load((root / "manifests/crd.yaml").read_text())
    for version in crd["spec"]["versions"]:
        if version["served"]:
            yield from _fields(version["schema"]["openAPIV3Schema"], version["name"], {})


def manifest_fields(_: Path) -> Iterator[str]:
    """List the fields that `paceline run` and the operator read."""
    schema = DistributedTraining.model_json_schema(by_alias=True)
    return _fields(schema, "manifest", schema["$defs"])


def chart_values(root: Path) -> Iterator[str]:
    schema = json.loads((root / "charts/paceline/values.schema.json").read_text())
    yield from _fields(schema, "schema", schema.get("definitions", {}) | schema.get("$defs", {}))
    yield from _keys(yaml.safe_load((root / "charts/paceline/values.yaml").read_text()), "values")


def metric_names(_: Path) -> Iterator[str]:
    for metric in (*metrics.WORKER, *metrics.SERVER, *DECLARED):
        yield f"{metric.name} is a {metric.kind}"
        yield from (f"{metric.name} has the label {label}" for label in metric.labels)


INTERFACES: dict[str, Callable[[Path], Iterator[str]]] = {
    lister.__name__: lister
    for lister in (python_api, client_api, command_line, resource_fields, manifest_fields, chart_values, metric_names)
}


def _parameters(function: Callable[..., Any], name: str) -> Iterator[str]:
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        yield f"{name} argument {position}: {parameter.name}"
        if parameter.default is not parameter.empty and not callable(parameter.default):
            yield f"{name} default: {parameter.name}={parameter.default!r}"


def _arguments(parser: argparse.ArgumentParser, command: str) -> Iterator[str]:
    yield command
    positionals = 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield from _arguments(subparser, f"{command} {name}")
            continue
        positionals += not action.option_strings
        for name in action.option_strings or [f"<argument {positionals}>"]:
            yield f"{command} {name}" + (" VALUE" if action.option_strings and action.nargs != 0 else "")
            yield from (f"{command} {name} {choice}" for choice in action.choices or ())


def _fields(schema: Schema, path: str, definitions: dict[str, Schema]) -> Iterator[str]:
    """List the path of every field in a JSON schema, and the values of its enums."""
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    yield from (f"{path} = {value}" for value in schema.get("enum", [schema["const"]] if "const" in schema else []))
    for alternative in schema.get("anyOf", ()):
        yield from _fields(alternative, path, definitions)
    if "items" in schema:
        yield from _fields(schema["items"], f"{path}[]", definitions)
    for name, field in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from _fields(field, f"{path}.{name}", definitions)


def _keys(values: object, path: str) -> Iterator[str]:
    if isinstance(values, dict):
        for name, value in values.items():
            yield f"{path}.{name}"
            yield from _keys(value, f"{path}.{name}")


if __name__ == "__main__":
    for interface, lister in INTERFACES.items():
        lines = sorted(set(lister(Path.cwd())))
        Path(sys.argv[1], f"{interface}.txt").write_text("".join(f"{line}\n" for line in lines))
