"""`submit --base`: lay a partial manifest over a generated one, and the options over both."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.base import manifest
from paceline.base.manifest import cluster_checks
from paceline.client import pod_settings, repetition
from paceline.client.repetition import Changes
from paceline.client.submission import Submission
from paceline_core.errors import SpecError
from paceline_core.manifest import validation


def with_base(submission: Submission, file: Path, changes: Changes) -> Submission:
    """Return a submission with the settings of a partial manifest, unless `changes` has others. Raises SpecError."""
    base = manifest.partial(file)
    own = submission.manifest
    document = _merged(own, base)
    if not validation.problems(document):
        trainer = pod_settings.trainer_of(document)
        for field in ("command", "args"):
            if trainer.get(field) != pod_settings.trainer_of(own).get(field):
                raise SpecError([f"{file}: a base cannot set the workers' {field}; remove it, or submit that file"])
        repetition.apply(document, changes)
    if problems := validation.problems(document) or cluster_checks.template_problems(document):
        raise SpecError([f"{file}: {problem}" for problem in problems])
    return replace(submission, manifest=document)


def _merged(own: Any, base: Any) -> Any:
    """Merge two values, of which `base` wins. List items with one name are merged, and other objects are added."""
    if isinstance(own, dict) and isinstance(base, dict):
        return own | {key: _merged(own.get(key), each) for key, each in base.items() if each is not None}
    if isinstance(own, list) and isinstance(base, list) and all(isinstance(each, dict) for each in (*own, *base)):
        items: dict[str, Any] = {}
        for each in (*own, *base):
            key = str(each.get("mountPath") or each.get("name") or each)
            items[key] = _merged(items.get(key), each)
        return list(items.values())
    return base
