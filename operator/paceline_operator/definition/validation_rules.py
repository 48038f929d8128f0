"""The validation rules of the CustomResourceDefinition, in CEL: what concerns more than one field, or a change."""

from collections.abc import Sequence

from paceline_core import modes
from paceline_core.checkpoint_policy import SAYS_NOT_WHEN
from paceline_core.spec import LEAST_REPLICATED, MEMBERS, SERVERS_FIELD, Topology, Workers, is_ring
from paceline_core.strategies import DEFAULT, STRATEGIES
from paceline_core.strategies.backup_workers import BACKUP_WORKERS
from paceline_operator.definition.status_schema import Schema
from paceline_operator.objects import labels

NAME_RULES = [
    {
        "rule": "self.metadata.name.size() <= 48",
        "message": "metadata.name: at most 48 characters, because the names of pods are made from it",
    },
    {
        "rule": "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
        "message": "metadata.name: lower-case letters, digits and dashes, a letter first: a Service is named so",
    },
]
SPEC_RULES = [
    *(
        {
            "rule": f"!has(self.{member}) || self.topology == '{topology}'",
            "message": f"`{member}` is set but topology is {other}: remove it, or use `{MEMBERS[other]}`",
        }
        for topology, member in MEMBERS.items()
        for other in MEMBERS
        if other is not topology
    ),
]
FIXED = ("topology", *MEMBERS.values(), "gradients", "checkpoint", "observability", "security")
FIXED_OF_WORKERS = [it.alias or name for name, it in Workers.model_fields.items() if name != "replicas"]
CHECKPOINT_RULES = [
    {"rule": "has(self.everySteps) || has(self.everySeconds)", "message": SAYS_NOT_WHEN},
    {
        "rule": "has(self.to)",
        "message": "`to` is required in a cluster: a folder on a volume, for example /checkpoints, that every server "
        "mounts (`parameterServer.template`), in a ring the coordinator and every worker, or the URL of an object "
        "store, for example s3://BUCKET/PREFIX",
    },
]
STRATEGY = f"(has(self.strategy) ? self.strategy : '{DEFAULT.name}')"
SERVER_RULES = [
    {
        "rule": f"!has(self.{it.field}) || {STRATEGY} == '{it.name}'",
        "message": f"`{it.field}` is set but strategy is another: remove it, or set strategy: {it.name}",
        "messageExpression": f"'`{it.field}` is set but strategy is ' + {STRATEGY} + "
        f"': remove it, or set strategy: {it.name}'",
    }
    for it in STRATEGIES.values()
    if it.settings is not None
]
OF_SERVERS = f"has(self.{SERVERS_FIELD}) && has(self.{SERVERS_FIELD}.strategy) ? self.{SERVERS_FIELD}.strategy"
REPLACING = modes.names(lambda it: it.knobs.replaced_where_it_was)  # these may be told to go on without a worker
HOLDING = modes.names(lambda it: it.knobs.replaced_where_it_was and not it.ring)  # of these servers hold the weights
BACKUPS = f"self.{SERVERS_FIELD}.{BACKUP_WORKERS.field}"
REPLICAS = "(has({0}.replicas) ? {0}.replicas : 1)"


def _mode_is_in(names: Sequence[str]) -> str:
    """Whether the way to update is one of these, as an expression of CEL about the specification."""
    chosen = f"({OF_SERVERS} : '{DEFAULT.name}') in {list(names)}"
    each = {it: str(it in names).lower() if is_ring(it) else chosen for it in Topology}
    return " || ".join(f"self.topology == '{it}' && {holds}" for it, holds in each.items())


MANAGED_BY = (
    f"(has({{0}}.runPolicy) && has({{0}}.runPolicy.managedBy) ? {{0}}.runPolicy.managedBy : '{labels.MANAGER}')"
)
MANAGER_RULE = {  # as of a Job: pods that run would have nobody to look after them, or two
    "rule": f"{MANAGED_BY.format('self')} == {MANAGED_BY.format('oldSelf')}",
    "message": "`runPolicy.managedBy` cannot be changed: delete the training and create it anew",
}
SCALING_RULES = [
    {
        "rule": f"{REPLICAS.format('self.workers')} == {REPLICAS.format('oldSelf.workers')} || "
        "(has(self.checkpoint) && !has(self.workers.minReplicas))",
        "message": "`workers.replicas` cannot be changed: delete the training and create it anew; it can with "
        "`checkpoint` and without `workers.minReplicas`",
    },
    {
        "rule": f"({OF_SERVERS} : '') != '{BACKUP_WORKERS.name}' || "
        f"{REPLICAS.format('self.workers')} >= {REPLICAS.format('oldSelf.workers')} || "
        f"{REPLICAS.format('self.workers')} > (has({BACKUPS}) && has({BACKUPS}.backups) ? {BACKUPS}.backups : 1)",
        "message": f"`workers.replicas` must stay greater than `{BACKUP_WORKERS.field}.backups`",
    },
    {
        "rule": f"!has(self.workers.minReplicas) || (has(self.checkpoint) && ({_mode_is_in(REPLACING)}))",
        "message": f"`workers.minReplicas` has a meaning in {modes.either(lambda it: it.name in REPLACING)} with "
        "`checkpoint` alone: leave it out",
    },
]
SERVERS = f"self.{SERVERS_FIELD}"
NOT_REPLICATED = f"!has({SERVERS}) || !has({SERVERS}.replication) || {SERVERS}.replication == 0"
REPLICATION_RULES = [
    {
        "rule": f"{NOT_REPLICATED} || (has(self.checkpoint) && {REPLICAS.format(SERVERS)} >= {LEAST_REPLICATED} && "
        f"!has(self.workers.minReplicas) && ({_mode_is_in(HOLDING)}))",
        "message": f"`{SERVERS_FIELD}.replication` needs {modes.either(lambda it: it.name in HOLDING)}, `checkpoint`, "
        f"{LEAST_REPLICATED} servers at least and no `workers.minReplicas`: change these, or leave it out",
    },
    {
        "rule": f"{NOT_REPLICATED} || !has(self.runPolicy) || !has(self.runPolicy.backoffLimit) || "
        "self.runPolicy.backoffLimit > 0",
        "message": f"`{SERVERS_FIELD}.replication` needs `runPolicy.backoffLimit` of 1 at least: after a server is "
        "lost all is started again",
    },
]
WORKERS_RULES = [
    {
        "rule": f"!has(self.minReplicas) || self.minReplicas <= {REPLICAS.format('self')}",
        "message": "`minReplicas` is more than `replicas`",
    },
    {
        "rule": "!has(self.onLoss) || self.onLoss == 'Wait' || has(self.minReplicas)",
        "message": "`onLoss` needs `minReplicas`: how many must be left",
    },
]
TEMPLATE_RULES = [
    {
        "rule": "self.spec.containers.filter(c, c.name == 'trainer').size() == 1",
        "message": "needs exactly one container named `trainer`, which runs the training script",
    },
    {
        "rule": "self.spec.containers.all(c, c.name != 'trainer' || (has(c.command) && c.command.size() > 0))",
        "message": "container `trainer` needs a command, for example [python, train.py]",
    },
    {
        "rule": "self.spec.containers.all(c, c.name != 'trainer' || (has(c.image) && c.image != ''))",
        "message": "container `trainer` needs an image in a cluster",
    },
]


def add_to(spec: Schema) -> None:
    """Write them into the schema of the specification."""
    fixed = map(_unchanged, (*FIXED, *(f"workers.{name}" for name in FIXED_OF_WORKERS)))
    spec["x-kubernetes-validations"] = [*SPEC_RULES, *fixed, *SCALING_RULES, *REPLICATION_RULES, MANAGER_RULE]
    properties = spec["properties"]
    properties[SERVERS_FIELD]["x-kubernetes-validations"] = SERVER_RULES
    properties["checkpoint"]["x-kubernetes-validations"] = CHECKPOINT_RULES
    properties["workers"]["x-kubernetes-validations"] = WORKERS_RULES
    properties["workers"]["properties"]["template"]["x-kubernetes-validations"] = TEMPLATE_RULES


def _unchanged(name: str) -> Schema:
    return {
        "rule": f"has(self.{name}) == has(oldSelf.{name}) && (!has(self.{name}) || self.{name} == oldSelf.{name})",
        "message": f"`{name}` cannot be changed: delete the training and create it anew",
    }
