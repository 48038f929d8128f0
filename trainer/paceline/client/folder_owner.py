"""The record of who uses a training's folder in its storage. Several namespaces can reach one bucket or volume."""

from pydantic import BaseModel, ValidationError

from paceline.base import json_text
from paceline.client.storage import Storage
from paceline_core.errors import SpecError

FILE = "owner.json"


class FolderOwner(BaseModel, frozen=True):
    """The namespace that a folder belongs to, and the last user who submitted a training to it."""

    namespace: str
    submitter: str

    def __str__(self) -> str:
        return f"{self.submitter} in namespace {self.namespace}"


def read(folder: Storage) -> FolderOwner | None:
    """Return a folder's owner, or None if it has no record. Raises SpecError."""
    data = folder.read(FILE)
    try:
        return FolderOwner.model_validate_json(data) if data else None
    except ValidationError:
        raise SpecError([f"{folder.url}/{FILE}: is corrupt"]) from None


def write(folder: Storage, owner: FolderOwner) -> None:
    """Record a folder's owner. Raises SpecError."""
    folder.write(FILE, json_text.dumps(owner.model_dump()).encode())
