"""Invalid manifests and their error messages."""

from typing import Any

import pytest

from paceline_core.manifest.validation import problems

CONTAINER = {"name": "trainer", "command": ["python", "train.py"]}


def manifest(**changes: Any) -> dict[str, Any]:
    spec: dict[str, Any] = {
        "topology": "ParameterServer",
        "workers": {"replicas": 2, "template": {"spec": {"containers": [CONTAINER]}}},
    }
    whole = {"apiVersion": "paceline.dev/v1alpha1", "kind": "DistributedTraining", "metadata": {"name": "t"}}
    return whole | {"spec": spec | changes}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"topology": "Ring"},
            "spec.topology: 'Ring' is not allowed: write ParameterServer or AllReduce",
        ),
        ({"paramterServer": {}}, "spec.paramterServer: unknown field; did you mean `parameterServer`?"),
        ({"parameterServer": {"replcas": 1}}, "spec.parameterServer.replcas: unknown field; did you mean `replicas`?"),
        ({"run_policy": {}}, "spec.run_policy: unknown field; did you mean `runPolicy`?"),
        ({"parameterServer": {"strategy": "Async"}}, "spec.parameterServer.strategy: 'Async' is not allowed"),
        ({"parameterServer": {"asynchronous": {}}}, "`asynchronous` is set but strategy is Synchronous"),
        ({"allReduce": {}}, "`allReduce` is set but topology is ParameterServer"),
        ({"workers": {"replicas": 0, "template": {"spec": {"containers": [CONTAINER]}}}}, "spec.workers.replicas: 0"),
        ({"workers": {"template": {"spec": {"containers": [{"name": "x"}]}}}}, "exactly one container named `trainer`"),
        ({"workers": {"template": {"spec": {"containers": [{"name": "trainer"}]}}}}, "needs a command, for example"),
        *(
            (
                {
                    "topology": "AllReduce",
                    "workers": {
                        "launcher": launcher,
                        "template": {"spec": {"containers": [{"name": "trainer", "args": ["train.py"]}]}},
                    },
                },
                "repeat the ENTRYPOINT as `command`",
            )
            for launcher in ("Paceline", "Command")
        ),
        ({"workers": None}, "spec.workers: None is not allowed"),
        *(
            (
                {"checkpoint": {"everySteps": 1, "to": to}},
                f"spec.checkpoint.to: {to!r} is not allowed: write an absolute path, or s3://BUCKET/PREFIX",
            )
            for to in (
                "here",
                "s3://",
                "s3:///x",
                "ftp://bucket/x",
                "s3://KEY:SECRET@bucket/x",
                "s3://bucket/x?endpoint=1",
                "s3://bucket#x",
            )
        ),
        ({"checkpoint": {"to": "/c"}}, "spec.checkpoint: has no interval: set everySteps, everySeconds or both"),
        ({"checkpoint": {"everySteps": 1, "resume": "Yes"}}, "spec.checkpoint.resume: 'Yes' is not allowed"),
        ({"gradients": {"timeoutSeconds": -1}}, "spec.gradients.timeoutSeconds: -1 is not allowed"),
    ],
)
def test_error_names_the_invalid_field(changes: dict[str, Any], message: str) -> None:
    messages = [str(p) for p in problems(manifest(**changes))]
    assert any(message in text for text in messages), messages


def workers(**container: Any) -> dict[str, Any]:
    return {"workers": {"replicas": 2, "template": {"spec": {"containers": [CONTAINER | container]}}}}


NAMED = "lower-case letters, digits and dashes, starting with a letter"
PLACE = "spec.workers.template.spec.containers[0]"


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (
            workers(command="python train.py"),
            f"{PLACE}.command: 'python train.py' is not allowed: write a list: [python, train.py]",
        ),
        (
            workers(command="sh -c 'a b'"),
            f"{PLACE}.command: \"sh -c 'a b'\" is not allowed: write a list of strings, as in [python, train.py]",
        ),
        (workers(args=["--epochs", 5]), f'{PLACE}.args[1]: 5 is not allowed: write a string, in quotes: "5"'),
        (
            workers(env=[{"name": "PIN", "value": 1234}]),
            f"{PLACE}.env[0].value: its value is not allowed: write a string",
        ),
        (
            workers(env=["PIN=1234"]),
            f"{PLACE}.env[0]: its value is not allowed: write a mapping, with the fields name, value",
        ),
        (workers(env={"PIN": "1234"}), f"{PLACE}.env: its value is not allowed: write a list"),
        (
            workers(env=[{"name": "A=B"}]),
            f"{PLACE}.env[0].name: 'A=B' is not allowed: write printable ASCII characters without =",
        ),
        (workers(workingDir=5), f'{PLACE}.workingDir: 5 is not allowed: write a string, in quotes: "5"'),
        (
            {"workers": workers()["workers"] | {"replicas": "two"}},
            "spec.workers.replicas: 'two' is not allowed: write a whole number",
        ),
        (
            {"workers": workers()["workers"] | {"replicas": 2.5}},
            "spec.workers.replicas: 2.5 is not allowed: write a whole number",
        ),
        (
            {"workers": workers()["workers"] | {"replicas": 20_000}},
            "spec.workers.replicas: 20000 is not allowed: write a number of at most 10000",
        ),
        (
            {"workers": workers()["workers"] | {"minReplicas": 0}},
            "spec.workers.minReplicas: 0 is not allowed: write a number of at least 1",
        ),
        (
            {"workers": workers()["workers"] | {"minReplicas": 3}, "checkpoint": {"everySteps": 5}},
            "spec: `workers.minReplicas` is 3, but there are 2 worker pods",
        ),
        (
            {"workers": workers()["workers"] | {"minReplicas": 1}},
            "spec: `workers.minReplicas` needs `checkpoint`: without it a lost worker cannot be replaced individually",
        ),
        (
            {"workers": workers()["workers"] | {"minReplicas": 1}, "parameterServer": {"strategy": "Asynchronous"}},
            "spec: `workers.minReplicas`: Asynchronous already continues without a lost worker: remove the field",
        ),
        (
            {"workers": workers()["workers"] | {"onLoss": "Continue"}},
            "spec: `workers.onLoss` needs `workers.minReplicas`: set the minimum number of worker pods",
        ),
        (
            {"gradients": {"encoding": "Int8"}, "parameterServer": {"strategy": "LocalSteps"}},
            "spec: `gradients.encoding` does not apply to local steps, which send no gradients: set "
            "`parameterServer.localSteps.encoding` instead",
        ),
        (
            {"parameterServer": {"reduceInPod": True, "strategy": "LocalSteps"}},
            "spec: `parameterServer.reduceInPod` does not apply to local steps, where a pod's workers always average "
            "their gradients: remove the field",
        ),
        *(
            (
                {"checkpoint": {"everySteps": 5}, "parameterServer": {"reduceInPod": True} | servers} | more,
                "spec: `parameterServer.reduceInPod` cannot be combined with `workers.minReplicas` or "
                "`parameterServer.replication`, because with it a lost process restarts the training from the newest "
                "checkpoint: remove it, or those fields",
            )
            for servers, more in [
                ({"replication": 1, "replicas": 2}, {}),
                ({}, {"workers": workers()["workers"] | {"minReplicas": 1}}),
            ]
        ),
        (
            {
                "parameterServer": {"reduceInPod": True, "strategy": "BackupWorkers"},
                "workers": workers()["workers"] | {"replicas": 1, "processesPerReplica": 4},
            },
            "spec: `backupWorkers.backups` is 1, but there are 1 workers: it must be less, because an update needs at "
            "least one gradient (with `parameterServer.reduceInPod`, each pod counts as one worker)",
        ),
        (
            {"gradients": {"encoding": "Int4"}},
            "spec.gradients.encoding: 'Int4' is not allowed: write Float32, BFloat16 or Int8",
        ),
        (
            {"parameterServer": {"replication": 2}},
            "spec.parameterServer.replication: 2 is not allowed: write a number of at most 1",
        ),
        (
            {"parameterServer": {"replication": 1, "replicas": 2, "strategy": "Asynchronous"}},
            "spec: `parameterServer.replication`: in Asynchronous updates do not wait for all workers: remove the field",
        ),
        (
            {"parameterServer": {"replication": 1}, "checkpoint": {"everySteps": 5}},
            "spec: `parameterServer.replication` needs at least 2 servers: set `parameterServer.replicas`",
        ),
        (
            {"parameterServer": {"replication": 1, "replicas": 2}},
            "spec: `parameterServer.replication` needs `checkpoint`: the remaining servers save one, and the training "
            "resumes from it",
        ),
        (
            {
                "parameterServer": {"replication": 1, "replicas": 2},
                "checkpoint": {"everySteps": 5},
                "runPolicy": {"backoffLimit": 0},
            },
            "spec: `parameterServer.replication` needs a `runPolicy.backoffLimit` of at least 1: the training restarts "
            "after a server is lost",
        ),
        (
            {
                "parameterServer": {"replication": 1, "replicas": 2},
                "checkpoint": {"everySteps": 5},
                "workers": workers()["workers"] | {"minReplicas": 1},
            },
            "spec: `parameterServer.replication` cannot be combined with `workers.minReplicas`: remove one of them",
        ),
        (
            {"workers": workers()["workers"] | {"processesPerReplica": "auto"}},
            "spec.workers.processesPerReplica: 'auto' is not allowed: write Auto or a whole number",
        ),
        (
            {"gradients": {"timeoutSeconds": 0}},
            "spec.gradients.timeoutSeconds: 0 is not allowed: write a number greater than 0",
        ),
        (
            {"gradients": {"timeoutSeconds": "long"}},
            "spec.gradients.timeoutSeconds: 'long' is not allowed: write a number",
        ),
        ({"gradients": {"maxNorm": float("nan")}}, "spec.gradients.maxNorm: nan is not allowed: write a finite number"),
        ({"gradients": {"overlap": "maybe"}}, "spec.gradients.overlap: 'maybe' is not allowed: write true or false"),
        (
            {"security": ["TLS"]},
            "spec.security: a list is not allowed: write a mapping, with the fields certificateSeconds, transport",
        ),
        (
            {"parameterServer": {"optimizers": ["Mine"]}},
            "spec.parameterServer.optimizers[0]: 'Mine' is not allowed: write the module and the class, as in mine:MyOptimizer",
        ),
        (
            {"parameterServer": {"optimizers": ["a:B"] * 40}},
            "spec.parameterServer.optimizers: a list is not allowed: write a list of at most 32",
        ),
        (
            {"workers": {"template": {"spec": {"containers": []}}}},
            "spec.workers.template.spec.containers: a list is not allowed: write a list of at least 1",
        ),
        (
            {"metadata": {"name": "My Training"}},
            f"metadata.name: 'My Training' is not allowed: write {NAMED}, for example my-training",
        ),
        ({"metadata": {"name": "7"}}, f"metadata.name: '7' is not allowed: write {NAMED}"),
        (
            {"metadata": {"name": "a" * 49}},
            "metadata.name: 'aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa' is not allowed: write at most 48 characters",
        ),
        ({"kind": "Training"}, "kind: 'Training' is not allowed: write DistributedTraining"),
    ],
)
def test_error_says_what_to_write_instead(wrong: dict[str, Any], message: str) -> None:
    top = {k: wrong[k] for k in wrong if k in ("metadata", "kind")}
    errors = problems(manifest(**{k: v for k, v in wrong.items() if k not in top}) | top)
    assert [str(p) for p in errors] == [message]


def test_all_errors_in_a_manifest_are_reported() -> None:
    wrong = manifest(
        **workers(command="python train.py", args=[1], resources={"limits": {"nvidia.com/gpu": "2.5"}}),
        allReduce={},
        gradients={"overlp": False, "timeoutSeconds": 0},
        parameterServer={"strategy": "Synchronous", "asynchronous": {"maxStaleness": -1}},
    ) | {"metadata": {"name": "Mine"}}
    messages = sorted(str(p).partition(" is not allowed")[0] for p in problems(wrong))
    assert messages == [
        "metadata.name: 'Mine'",
        "spec.gradients.overlp: unknown field; did you mean `overlap`?",
        "spec.gradients.timeoutSeconds: 0",
        "spec.parameterServer.asynchronous.maxStaleness: -1",
        "spec.parameterServer: `asynchronous` is set but strategy is Synchronous: remove it, or set Asynchronous",
        f"{PLACE}.args[0]: 1",
        f"{PLACE}.command: 'python train.py'",
        "spec.workers.template: container `trainer`: limit nvidia.com/gpu is '2.5', and must be a whole number",
        "spec: `allReduce` is set but topology is ParameterServer: remove it, or use `parameterServer`",
    ]


WORKERS = manifest()["spec"]["workers"]
CHECKPOINT = {"to": "/data", "everySteps": 10}


@pytest.mark.parametrize(
    ("field", "changes"),
    [
        ("parameterServer.strategy", {"parameterServer": {"strategy": "Async", "asynchronous": {}}}),
        ("workers.launcher", {"topology": None, "workers": WORKERS | {"launcher": "command"}}),
        ("workers.launcher", {"checkpoint": CHECKPOINT, "workers": WORKERS | {"launcher": "paceline"}}),
        ("workers.minReplicas", {"workers": WORKERS | {"minReplicas": "one", "onLoss": "Continue"}}),
        ("checkpoint.everySteps", {"checkpoint": CHECKPOINT | {"everySteps": "1k"}}),
        ("checkpoint.everySeconds", {"checkpoint": {"to": "/data", "everySeconds": "10m"}}),
        ("gang.scheduler", {"gang": {"scheduler": "volcano", "queue": "team"}}),
        (
            "runPolicy.keepProgress",
            {"topology": "AllReduce", "runPolicy": {"keepProgress": "ture", "extraSaveSeconds": 60}},
        ),
    ],
)
def test_one_wrong_value_gets_one_error(field: str, changes: dict[str, Any]) -> None:
    document = manifest(**changes)
    document["spec"] = {name: value for name, value in document["spec"].items() if value is not None}
    assert [problem.field for problem in problems(document)] == [f"spec.{field}"]


def test_validation_does_not_mutate_the_manifest() -> None:
    given = manifest(**workers(command="x"), allReduce={})
    before = repr(given)
    problems(given)
    assert repr(given) == before


def test_valid_manifest_has_no_problems() -> None:
    assert problems(manifest()) == []


def test_min_replicas_is_accepted_with_nccl() -> None:
    ring = {"topology": "AllReduce", "allReduce": {"backend": "NCCL"}, "checkpoint": {"everySteps": 5}}
    assert problems(manifest(**ring, workers=workers()["workers"] | {"minReplicas": 1})) == []
