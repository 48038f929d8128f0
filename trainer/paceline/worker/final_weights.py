"""Check weights that a script loads after its last step, such as the best ones. They become the run's result."""

from collections.abc import Sequence

import torch

from paceline.data.datasets import CommonStore
from paceline.data.sampling import fingerprint
from paceline.model.weight_checksum import checksums
from paceline.terminal import script_warnings

DIFFERENT = (
    "worker-%d and worker-%d loaded different weights after their last step, so they end with different models; the "
    "result is that of the lowest rank. To choose the best weights alike, compare a loss from paceline.mean(), and "
    "keep it and the weights in a dict that you pass to paceline.state()"
)
FORGOTTEN = (
    "the script changed its weights after its last step, in a worker that resumed at step %d without the script's "
    "variables. If those are its best weights, they are the best since that step only; keep the best loss and weights "
    "in a dict that you pass to paceline.state()"
)


def check(parameters: Sequence[torch.Tensor], store: CommonStore, forgotten_steps: int) -> None:
    """Warn if another worker ends with other weights, or if this one knows nothing of its first `forgotten_steps`."""
    other = store.differs_from("final weights", fingerprint(checksums(parameters).tolist()))
    if other not in (None, store.rank):
        script_warnings.warn(DIFFERENT, store.rank, other)
    if forgotten_steps:
        script_warnings.warn(FORGOTTEN, forgotten_steps)
