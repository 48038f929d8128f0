"""Base models for the resource: frozen, camelCase in manifests, and either closed or open to unknown fields."""

from pydantic import BaseModel, ConfigDict
from pydantic.alias_generators import to_camel

LONGEST_SECONDS = 10 * 365 * 24 * 3600  # Ten years; operating systems cannot wait much longer.
MAX_COUNT = 2**31 - 1  # The largest int32, which Kubernetes uses for integers.


class Strict(BaseModel):
    """A frozen model with camelCase aliases that rejects unknown fields and non-finite numbers."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", alias_generator=to_camel, populate_by_name=True, allow_inf_nan=False
    )


class Open(BaseModel):
    """Part of a pod template: the fields that Paceline reads are typed, the others pass through to Kubernetes."""

    model_config = ConfigDict(frozen=True, extra="allow", alias_generator=to_camel, populate_by_name=True)
