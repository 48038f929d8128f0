"""The failures, with their reports and model-labelled answers. train.py has each one's code under its name."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Case:
    """A failure that strikes `ranks`. Ranks 0 and 1 share a node, as do 2 and 3."""

    name: str
    cause: str
    ranks: tuple[int, ...]
    report: str
    device: str = "cpu"


CASES = (
    Case("leak", "out_of_memory", (3,), "https://github.com/ajhamdi/MVTN/issues/2"),
    Case("deleted_sample", "exception", (2,), "https://github.com/pytorch/pytorch/issues/42107"),
    Case("slow_save", "hang", (0,), "https://github.com/meta-pytorch/torchtune/issues/2093", "cuda"),
    Case("missing_checkpoint", "exception", (2, 3), "https://github.com/axolotl-ai-cloud/axolotl/issues/884"),
    Case("frozen_node", "hang", (2, 3), "https://github.com/pytorch/pytorch/issues/111646"),
    Case("full_disk", "exception", (0,), "https://github.com/facebookresearch/mmf/issues/870"),
    Case("skipped_batch", "mismatch", (1,), "https://github.com/NVIDIA-NeMo/Automodel/pull/2468", "cuda"),
    Case("unused_layer", "exception", (1,), "https://github.com/pytorch/pytorch/issues/43259"),
    Case("backtracking", "hang", (3,), "https://github.com/huggingface/trl/issues/5415"),
    Case("loader_bus_error", "exception", (3,), "https://github.com/modelscope/ms-swift/issues/7264"),
    Case("uneven_gather", "mismatch", (3,), "https://github.com/Lightning-AI/pytorch-lightning/pull/12630", "cuda"),
    Case("segfault", "signal", (1,), "https://github.com/pytorch/pytorch/issues/58817"),
    Case("loader_deadlock", "hang", (1, 2), "https://github.com/pytorch/pytorch/issues/1355"),
    Case("killed_agent", "signal", (2, 3), "https://github.com/pytorch/pytorch/issues/150916"),
    Case("full_gpu", "out_of_memory", (0,), "https://github.com/ultralytics/yolov5/issues/3574", "cuda"),
    Case("lone_validation", "mismatch", (0,), "https://github.com/Project-MONAI/MONAI/issues/4659"),
    Case("nan_raises", "exception", (3,), "https://github.com/ai2cm/ace/pull/850", "cuda"),
    Case("empty_validation", "mismatch", (2,), "https://github.com/weecology/DeepForest/issues/1407"),
    Case("nan_exits", "exit", (2,), "https://github.com/Intellindust-AI-Lab/DEIM/issues/96", "cuda"),
    Case("short_shard", "exit", (3,), "https://github.com/k2-fsa/snowfall/issues/152"),
)
