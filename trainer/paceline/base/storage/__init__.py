"""The byte store under checkpoints, results, saved reports and submitted code: a folder or an object store."""

from paceline.base.storage.folder_store import PIECE, FolderStore, remove_file
from paceline.base.storage.store import Pieces, Store
from paceline_core.manifest.checkpoint_policy import is_in_object_store

__all__ = ["PIECE", "Pieces", "Store", "of", "remove_file"]
CLIENT_SECONDS = 10.0  # How long to retry while a user waits.


def of(url: str, timeout: float | None = None, *, bulk: bool = False) -> Store:
    """Return the store at a path or URL. With `bulk`, it spends more memory to move each file faster."""
    if not is_in_object_store(url):
        return FolderStore(url, timeout)
    from paceline.base.storage.object_store import ObjectStore  # Only object stores need the library.

    return ObjectStore(url, timeout, bulk)
