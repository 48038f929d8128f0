"""The CRD's rules for updates: which fields never change, and which change only while a training is suspended."""

from collections.abc import Iterable

from paceline_core.spec import MEMBERS
from paceline_operator.definition.status_schema import Schema

RULES = "x-kubernetes-validations"
FIXED = ("topology", "gradients", "checkpoint", "results", "observability", "security", "injectPaceline")
# With a template's metadata, these decide where and when its pods run, but not what they compute.
SCHEDULING_FIELDS = (
    "affinity",
    "nodeSelector",
    "priorityClassName",
    "schedulerName",
    "schedulingGates",
    "tolerations",
    "topologySpreadConstraints",
)
UNTYPED = ("overhead",)  # CEL cannot select a map of quantities. Only a RuntimeClass may set this one.
WAS_SUSPENDED = "has(oldSelf.runPolicy) && has(oldSelf.runPolicy.suspend) && oldSelf.runPolicy.suspend"
RECREATE = "cannot be changed: delete and recreate the training"
WHILE_SUSPENDED = "Only scheduling fields can change, and only while runPolicy.suspend is true"


def add_to(spec: Schema) -> None:
    """Add the rules to the spec's schema."""
    properties = spec["properties"]
    _add(spec, (_rule(_same(name), name) for name in FIXED))
    _add(spec, [_rule(f"{WAS_SUSPENDED} || {_same('gang')}", "gang", "Or set runPolicy.suspend first")])
    for member in ("workers", *MEMBERS.values()):
        settings = properties[member]
        free = ("template", "replicas", "replaceStragglers") if member == "workers" else ("template",)
        fixed = [name for name in settings["properties"] if name not in free]
        template = f"{member}.template"
        _add(spec, [_rule(f"{_same_presence(member)} && {_same_presence(template)}", member)])
        _add(spec, [_rule(f"{WAS_SUSPENDED} || {_same(template)}", template, WHILE_SUSPENDED)])
        _add(settings, (_rule(_same(name), f"{member}.{name}") for name in fixed))
        pod = settings["properties"]["template"]["properties"]["spec"]
        others = [name for name in pod["properties"] if name not in (*SCHEDULING_FIELDS, *UNTYPED)]
        _add(pod, [_rule(" && ".join(map(_same, others)), template, WHILE_SUSPENDED)])


def _same(path: str) -> str:
    """Return a CEL expression that is true if a field is unchanged, or absent both before and after."""
    return f"{_same_presence(path)} && (!{_has('self', path)} || self.{path} == oldSelf.{path})"


def _same_presence(path: str) -> str:
    return f"{_has('self', path)} == {_has('oldSelf', path)}"


def _has(root: str, path: str) -> str:
    """Return a CEL test for a field. Comparing optional values instead would exceed the API server's cost limit."""
    parent, _, _ = path.rpartition(".")
    return f"({_has(root, parent)} && has({root}.{path}))" if parent else f"has({root}.{path})"


def _rule(expression: str, field: str, note: str = "") -> Schema:
    return {"rule": expression, "message": f"`{field}` {RECREATE}" + (f". {note}" if note else "")}


def _add(schema: Schema, rules: Iterable[Schema]) -> None:
    schema[RULES] = [*schema.get(RULES, ()), *rules]
