"""Describe the work that a training left undone without failing, for summaries and the resource's status."""


def describe(skipped_updates: int, failed_saves: int, save_error: str | None) -> list[str]:
    """Return a message for each count above 0. `save_error` is set if the latest save is among the failed ones."""
    messages = []
    if skipped_updates:
        updates = "1 update was" if skipped_updates == 1 else f"{skipped_updates} updates were"
        messages.append(f"{updates} skipped, because gradients were not finite or overflowed")
    if failed_saves:
        checkpoints = "1 checkpoint" if failed_saves == 1 else f"{failed_saves} checkpoints"
        messages.append(f"{checkpoints} could not be saved" + (f": {save_error}" if save_error else ""))
    return messages
