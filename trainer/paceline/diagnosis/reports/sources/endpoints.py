"""The model of endpoints.json. It is validated, because a run folder may come from an untrusted source."""

from pydantic import Field

from paceline.diagnosis.reports.status_answer import Answer, Clean
from paceline_core.bounds import MAX_WORKERS


class Endpoints(Answer):
    """The contents of endpoints.json: the URLs of a running training's processes."""

    watch: str | None = None
    status: str | None = None
    profile_key: Clean = ""
    metrics: dict[Clean, str] = Field(default_factory=dict, max_length=MAX_WORKERS)
