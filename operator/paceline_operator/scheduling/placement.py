"""Labels, annotations and scheduling fields that a queue or a gang scheduler adds to a pod. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

Object = dict[str, Any]


@dataclass(frozen=True)
class Placement:
    """The labels, annotations and scheduling fields that a queue or a gang scheduler needs on a pod."""

    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    node_selector: Mapping[str, str] = field(default_factory=dict)
    tolerations: Sequence[Mapping[str, Any]] = ()
    scheduling_gates: Sequence[str] = ()
    owners: Sequence[Mapping[str, Any]] = ()  # Owner references, in addition to the training's.
    defaults: Mapping[str, Any] = field(default_factory=dict)  # Fields of the pod's spec. The template's value wins.

    def added_to(self, pod: Object) -> Object:
        """Return a copy of the pod with these additions."""
        metadata = dict(pod["metadata"])
        spec = {**self.defaults, **pod["spec"]}
        for part, name, entries in (
            (metadata, "labels", self.labels),
            (metadata, "annotations", self.annotations),
            (spec, "nodeSelector", self.node_selector),
        ):
            if entries:
                part[name] = {**part.get(name, {}), **entries}
        if self.owners:
            metadata["ownerReferences"] = [*metadata["ownerReferences"], *self.owners]
        gates = [{"name": gate} for gate in self.scheduling_gates]
        for name, items in (("tolerations", self.tolerations), ("schedulingGates", gates)):
            for item in items:
                if item not in spec.get(name, ()):
                    spec[name] = [*spec.get(name, ()), item]
        return {**pod, "metadata": metadata, "spec": spec}
