"""Convert a manifest's plain data into the model, or into problems that say how to fix it."""

import difflib
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import groupby
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

from paceline_core.errors import SpecError
from paceline_core.manifest import problem_words
from paceline_core.manifest.pod_template import TRAINER_CONTAINER
from paceline_core.spec import DistributedTraining

Path = tuple[str | int, ...]
Error = dict[str, Any]  # One error of a pydantic ValidationError.
ROUNDS = 3  # Passes of validating and patching invalid values.
# Fields that cross-field rules read.
READ = {"strategy", "launcher", "replicas", "minReplicas", "processesPerReplica", "containers", "name"}
READ |= {"everySteps", "everySeconds", "keepProgress", "scheduler"}
RIGHT: dict[str, Any] = {  # Valid placeholders that replace invalid values, so that the rest can be validated.
    "command": ["x"],
    "args": [],
    "launcher": "Command",  # It needs no topology.
    "template": {"spec": {"containers": [{"name": TRAINER_CONTAINER, "command": ["x"]}]}},
}
SHOWN = 60  # The most characters shown of an invalid value.
MOST = 50  # The most problems reported. A file that is not a manifest can have one on every line.


@dataclass(frozen=True)
class Problem:
    """One problem in a manifest: its path, and a message that says how to fix it."""

    path: Path
    message: str

    @property
    def field(self) -> str:
        """Return the path in dotted form, such as spec.workers.template.spec.containers[0].name."""
        text = ""
        for part in self.path:
            text += f"[{part}]" if isinstance(part, int) else f".{part}" if text else str(part)
        return text

    def __str__(self) -> str:
        return f"{self.field}: {self.message}" if self.path else self.message


def problems(data: Any) -> list[Problem]:
    """Return the manifest's problems, or an empty list if it is a valid DistributedTraining."""
    errors = _every_error(data)
    rest = [Problem((), f"and {len(errors) - MOST:,} more problems")] if len(errors) > MOST else []
    return [*_problems(errors[:MOST]), *rest]


def training(data: Any) -> DistributedTraining:
    """Parse the manifest into the model. Raises SpecError."""
    manifest_problems = problems(data)
    if manifest_problems:
        raise SpecError([str(p) for p in manifest_problems])
    return DistributedTraining.model_validate(data, by_alias=True, by_name=False)


def _every_error(data: Any) -> list[Error]:
    """Return all errors. Field errors hide cross-field errors, so they are patched in a copy that is revalidated."""
    errors: list[Error] = []
    patched: set[Path] = set()
    for _ in range(ROUNDS):
        known = {_identity(e) for e in errors}
        new = [e for e in _errors(data) if _identity(e) not in known and not _follows(e, patched)]
        errors += new
        patchable = [e for e in new if e["type"] != "missing" and _path(e)]
        if not patchable:
            break
        data = deepcopy(data)
        for error in patchable:
            _mend(data, error)
            patched.add(_path(error))
    return errors


def _errors(data: Any) -> list[Error]:
    try:
        DistributedTraining.model_validate(data, by_alias=True, by_name=False)
    except ValidationError as error:
        errors: list[Error] = [dict(e) for e in error.errors(include_url=False)]
        paths = [_path(e) for e in errors]
        # An invalid element also makes pydantic report the list as too short.
        return [e for e in errors if e["type"] != "too_short" or not any(_within(p, e["loc"]) for p in paths)]
    return []


def _identity(error: Error) -> tuple[Any, ...]:
    return (error["loc"], error["type"], str(error["msg"]))


def _within(path: Path, outer: Path) -> bool:
    return len(path) > len(outer) and path[: len(outer)] == outer


def _follows(error: Error, patched: set[Path]) -> bool:
    """Return True if an error is a side effect of patching: it is at a patched path, or its rule reads one."""
    path = _path(error)
    if error["type"] != "value_error":
        return any(path == p or _within(path, p) for p in patched)
    return any(_within(p, path) and p[-1] in READ for p in patched)


def _mend(data: Any, error: Error) -> None:
    """Replace an invalid value with a placeholder, or remove it."""
    *outer, last = _path(error)
    for part in outer:
        try:
            data = data[part]
        except (KeyError, IndexError, TypeError):
            return  # The enclosing value has already been removed.
    if str(error["type"]).startswith("string"):
        data[last] = "x"
    elif isinstance(data, list):
        data[int(last)] = {}
    elif last in RIGHT:
        data[last] = deepcopy(RIGHT[last])
    else:
        data.pop(last, None)


def _problems(errors: Sequence[Error]) -> Iterator[Problem]:
    """Yield the problems by field, merging the errors that pydantic reports for each member of a union."""
    for path, group in groupby(errors, _path):
        same = list(group)
        union = [e for e in same if tuple(e["loc"]) != path]
        yield from (_problem(path, e) for e in same if e not in union)
        if union:
            words = " or ".join(problem_words.instead(e, (), hidden=False) for e in union)
            yield Problem(path, f"{_shown(union[0]['input'])} is not allowed: write {words}")


def _problem(path: Path, error: Error) -> Problem:
    match error["type"]:
        case "extra_forbidden":
            return Problem(path, f"unknown field; {_suggestion(path)}")
        case "missing":
            return Problem(path, "is required but missing")
        case "value_error":
            return Problem(path, str(error["ctx"]["error"]))
    hidden = "env" in path and path[-1] != "name"  # Values of environment variables may be secrets.
    shown = "its value" if hidden else _shown(error["input"])
    words = problem_words.instead(error, sorted(_names(path)), hidden)
    if path == ("kind",) and error["input"] == "PyTorchJob":
        words += "; the table in docs/command.md#from-a-pytorchjob translates the fields"
    return Problem(path, f"{shown} is not allowed: write {words}")


def _path(error: Error) -> Path:
    """Return the field's path without the union member that pydantic appends."""
    path: Path = tuple(error["loc"])
    known = error["type"] == "extra_forbidden" or not path or isinstance(path[-1], int)
    return path if known or str(path[-1]) in _names(path[:-1]) else path[:-1]


def _shown(value: Any) -> str:
    if isinstance(value, dict | list):
        return "a mapping" if isinstance(value, dict) else "a list"
    text = repr(value)
    return text if len(text) <= SHOWN else text[: SHOWN - 3] + "..."


def _suggestion(path: Path) -> str:
    names = sorted(_names(path[:-1]))
    near = difflib.get_close_matches(str(path[-1]), names, n=1, cutoff=0.6)
    folded = [n for n in names if n.lower() == str(path[-1]).lower().replace("_", "").replace("-", "")]
    if folded or near:
        return f"did you mean `{(folded or near)[0]}`?"
    return f"the fields here are {', '.join(names)}"


def _names(path: Path) -> Iterator[str]:
    """Yield the names of the fields at `path`."""
    model: type[BaseModel] | None = DistributedTraining
    for part in path:
        if isinstance(part, int) or model is None:
            continue
        fields = {f.alias or n: f for n, f in model.model_fields.items()}
        model = next(_models(fields[part].annotation), None) if part in fields else None
    if model is not None:
        yield from (f.alias or n for n, f in model.model_fields.items())


def _models(annotation: Any) -> Iterator[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for inner in get_args(annotation):
        yield from _models(inner)
