"""Turn the description of an earlier run into a submission, for `paceline submit --from`. Pure."""

import re
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Any

from paceline.base.manifest import arguments, cluster_checks, scripts
from paceline.client import code_delivery, pod_settings, shared_claims, shared_dirs
from paceline.client.code_files import CodeFiles
from paceline.client.pod_settings import STORAGE_FOLDER, Object
from paceline.client.submission import Submission
from paceline_core import modes
from paceline_core.errors import SpecError
from paceline_core.manifest import server_pod, validation
from paceline_core.manifest.secret_values import HIDDEN, PLACEHOLDER
from paceline_core.spec import MEMBERS, topology_of
from paceline_core.story import run_ids
from paceline_core.story.description import Description

SECRET_OF_ENV = re.compile(r".+-env-[0-9a-f]{8}")  # It held the values of --env, and was deleted with its training.
SHELLS = ("sh", "bash", "dash", "zsh")
NOT_DESCRIBED = (
    "its record does not say what ran, as with Paceline up to 0.5.0 or a manifest over 64 KiB; submit the original "
    "script or manifest"
)


@dataclass(frozen=True)
class Changes:
    """The options that change a repeated run. None keeps the earlier value."""

    arguments: Sequence[str] = ()  # They are added to the command, and replace its options of the same names.
    env: Mapping[str, str] = field(default_factory=dict)
    workers: int | None = None
    strategy: str | None = None
    gpus: int | None = None
    cpus: str | None = None
    memory: str | None = None
    collect_garbage_every: int | None = None
    code: Path | None = None
    exclude: Sequence[str] = ()
    storage: str | None = None
    default_env: Mapping[str, str] = field(default_factory=dict)  # Used only for the values that the record hides.


def as_submitted(described: Description) -> Object | None:
    """Return a run's manifest without what `submit` has added for its code and for --env, or None if it is unknown."""
    if validation.problems(described.manifest) or cluster_checks.template_problems(described.manifest):
        return None
    try:
        document = described.manifest
        document = code_delivery.without_code(document) if described.submitted.code_sha256 else deepcopy(document)
        for variable in _variables(document):
            if variable["name"] and SECRET_OF_ENV.fullmatch(
                variable.get("valueFrom", {}).get("secretKeyRef", {}).get("name", "")
            ):
                del variable["valueFrom"]
                variable["value"] = HIDDEN
        if branch := document["spec"].get("runPolicy", {}).get("branch"):  # The job needs no value of these texts.
            branch["differences"] = [PLACEHOLDER.sub(HIDDEN, each) for each in branch.get("differences", ())]
        shared_dirs.unmount(document)
        shared_claims.remove_placement(document)
        if document["spec"].get("results") == {}:  # --follow adds it.
            del document["spec"]["results"]
    except (KeyError, TypeError, AttributeError, SpecError):  # A pod has written it, so it may be malformed.
        return None
    return document


def submission(described: Description, changes: Changes) -> Submission:
    """Return the submission that repeats a run. Raises SpecError, which names everything that must be given again."""
    run = f"run {run_ids.short(described.uid)}".strip()
    document = as_submitted(described)
    if document is None:
        raise SpecError([f"{run}: {NOT_DESCRIBED}"])
    earlier = described.submitted
    trainer = pod_settings.trainer_of(document)
    ignores_arguments = changes.arguments and _ignores_arguments(trainer)
    if changes.arguments:
        program = trainer["command"] if trainer.get("args") else []
        words = arguments.replaced(
            [*trainer["command"], *trainer.get("args", ())], list(map(scripts.literal, changes.arguments))
        )
        trainer |= {"command": words[: len(program)], "args": words[len(program) :]} if program else {"command": words}
    supplied = {name: changes.default_env[name] for name, _ in _missing(document, {}) if name in changes.default_env}
    changes = replace(changes, env=supplied | dict(changes.env))
    problems = [
        f"{run}: {text}; give it again with --env {name}=VALUE" for name, text in _missing(document, changes.env)
    ]
    if earlier.code_sha256 and not earlier.code_address and changes.code is None:
        commit = f" at commit {earlier.commit[:12]}" if earlier.commit else ""
        problems.append(f"{run}: its code was deleted with it, because it had no --storage; give --code DIR{commit}")
    if ignores_arguments:
        fix = "edit the manifest that --dry-run prints, or pass a variable with --env"
        problems.append(f"{run}: its command is a shell's -c, which would ignore the words after --; {fix}")
    if problems:
        raise SpecError(problems)
    document = _filled(document, changes.env)
    apply(document, changes)
    document["spec"].get("runPolicy", {}).pop("suspend", None)
    keeps_storage = changes.storage is None or changes.storage.rstrip("/") == earlier.storage
    if earlier.storage and not keeps_storage:
        _remove_storage(document)
    return Submission(
        document,
        code=None if changes.code is None else CodeFiles.of(changes.code, changes.exclude),
        storage=earlier.storage if earlier.storage and keeps_storage else None,
        private_variables=tuple(changes.env),
        references=tuple(("secrets", name) for name in secrets_of(document)),
        repeated=earlier,
    )


def secrets_of(document: Object) -> list[str]:
    """Return the names of the Secrets without which a manifest's pods cannot start."""
    references = [variable.get("valueFrom", {}).get("secretKeyRef", {}) for variable in _variables(document)]
    for container in pod_settings.containers_of(document):
        references += [source.get("secretRef", {}) for source in container.get("envFrom", ())]
    for pod in (pod_settings.workers_of(document), pod_settings.servers_of(document) or {}):
        for volume in pod.get("volumes", ()):
            references += [each.get("secret", {}) for each in (volume, *volume.get("projected", {}).get("sources", ()))]
    names = (each.get("name") or each.get("secretName") for each in references if not each.get("optional"))
    return list(dict.fromkeys(filter(None, names)))


def _ignores_arguments(trainer: Object) -> bool:
    words = [*trainer["command"], *trainer.get("args", ())]
    is_shell = PurePosixPath(words[0]).name in SHELLS and any(
        re.fullmatch("-[a-z]*c[a-z]*", word) for word in words[1:]
    )
    return is_shell and not any("$@" in word or "${@" in word for word in words)


def _variables(document: Object) -> Iterator[Object]:
    for container in pod_settings.containers_of(document):
        yield from container.get("env", ())


def _missing(document: Object, given: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the name and a phrase for each value that the description lacks and that is not given."""
    hidden = {variable["name"] for variable in _variables(document) if variable.get("value") == HIDDEN}
    placeholders = set(PLACEHOLDER.findall(str(document)))
    for name in sorted((hidden | placeholders) - set(given)):
        context = re.search(rf"([^'\"\s]*(?:', '| ))?[^'\"\s]*\$\({re.escape(name)}\)", str(document))
        quoted = context[0].replace("', '", " ") if context and name in placeholders else ""
        yield name, f"the record hides a value in `{quoted}`" if quoted else f"the record hides the value of {name}"


def _filled(value: Any, given: Mapping[str, str]) -> Any:
    """Fill in the placeholders outside of containers' commands. In those, Kubernetes does that from a Secret."""
    if isinstance(value, str):
        return PLACEHOLDER.sub(lambda match: given[match[1]], value)
    if isinstance(value, list):
        return [_filled(item, given) for item in value]
    if not isinstance(value, dict):
        return value
    is_container = "name" in value
    return {
        key: each if is_container and key in ("command", "args") else _filled(each, given)
        for key, each in value.items()
    }


def _set_variables(document: Object, given: Mapping[str, str]) -> None:
    """Set variables in the workers, and in each other container that has them or refers to them."""
    trainer = pod_settings.trainer_of(document)
    for container in pod_settings.containers_of(document):
        variables = {variable["name"]: variable for variable in container.get("env", ())}
        used = PLACEHOLDER.findall(str([container.get("command"), container.get("args")]))
        for name, value in given.items():
            is_new = container is trainer and not PLACEHOLDER.fullmatch(f"$({name})")
            if is_new or name in used or variables.get(name, {}).get("value") == HIDDEN:
                variables[name] = {"name": name, "value": scripts.literal(value)}
        if variables:
            container["env"] = list(variables.values())


def apply(document: Object, changes: Changes) -> None:
    """Set a valid manifest's variables, size and strategy, as far as `changes` has them."""
    _set_variables(document, changes.env)
    spec = document["spec"]
    settings = {"replicas": changes.workers, "collectGarbageEverySteps": changes.collect_garbage_every}
    spec["workers"] |= {name: value for name, value in settings.items() if value is not None}
    trainer = pod_settings.trainer_of(document)
    for name, amount in {scripts.GPU: changes.gpus, "cpu": changes.cpus, "memory": changes.memory}.items():
        if amount is not None:
            resources = trainer.setdefault("resources", {})
            resources.setdefault("limits", {})[name] = amount
            resources.get("requests", {}).pop(name, None)
    if changes.gpus:
        pod_settings.extend(pod_settings.workers_of(document), "tolerations", scripts.GPU_TOLERATION)
    if changes.strategy is not None:
        mode = modes.mode(changes.strategy)
        earlier = spec.pop(MEMBERS[topology_of(spec)], {})
        kept = earlier if topology_of(spec) == mode.topology else server_pod.only(earlier, ("template",))
        spec["topology"] = str(mode.topology)
        if member := kept | ({} if mode.ring else {"strategy": changes.strategy}):
            spec[MEMBERS[mode.topology]] = member


def _remove_storage(document: Object) -> None:
    """Undo --storage, so that another can be added."""
    spec = document["spec"]
    to = spec.get("results", {}).pop("to", None)
    if to is not None and spec.get("checkpoint", {}).get("to") == to:
        del spec["checkpoint"]["to"]
    for container in pod_settings.containers_of(document):
        pod_settings.remove(container, "volumeMounts", lambda mount: mount["mountPath"] == STORAGE_FOLDER)
