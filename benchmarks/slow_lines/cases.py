"""The cases. Each imitates the mechanism in a public report, at a size that suits a step of 90 ms."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

SCRIPTS = Path(__file__).with_name("scripts")


@dataclass(frozen=True)
class Case:
    """One training, which runs once with its slowdown and once without."""

    name: str
    kind: str
    model: str
    site: Literal["sample", "collate", "forward", "step", "after"] | None  # Where train.py does the extra work.
    report: str
    setting: str = ""  # Advice that contains this text is right.
    ranks: tuple[int, ...] = (0, 1)  # The workers that do the extra work.
    loader_processes: int = 0
    microbatches: int = 1

    @property
    def times_itself(self) -> bool:
        """Return True if the slowdown is one call on the training thread."""
        return self.site is not None and not self.loader_processes

    def right_lines(self) -> list[str]:
        """Return the marked lines as FILE:LINE."""
        lines = (SCRIPTS / "mistakes.py").read_text().splitlines()
        return [f"mistakes.py:{number}" for number, line in enumerate(lines, 1) if line.endswith(f"# at: {self.name}")]


CASES = (
    Case("pandas_rows", "plain", "resnet", "sample", "https://github.com/braindecode/braindecode/pull/89"),
    Case("kernel_loop", "plain", "gpt2", "forward", "https://github.com/pytorch/audio/issues/2414"),
    Case("distance_maps", "plain", "convnet", "step", "https://github.com/JunMa11/SegLossOdyssey/issues/42"),
    Case(
        "recompiling", "plain", "llama", "forward", "https://github.com/pytorch/pytorch/issues/128319", setting="compil"
    ),
    Case(
        "remote_listing",
        "DDP",
        "convnet",
        "collate",
        "https://github.com/milesial/Pytorch-UNet/issues/449",
        loader_processes=1,
    ),
    Case(
        "no_sync",
        "DDP",
        "llama-tagger",
        None,
        "https://github.com/pytorch/pytorch/issues/43201",
        setting="no_sync",
        microbatches=6,
    ),
    Case("confusion_matrix", "DDP", "resnet", "step", "https://github.com/fastai/fastai/pull/2516"),
    Case("frequent_saves", "DDP", "bert", "after", "https://github.com/deepchem/deepchem/issues/458", ranks=(0,)),
    Case("negatives", "FSDP2", "bert", "sample", "https://github.com/guoyang9/NCF/issues/6"),
    Case("builtin_sum", "FSDP2", "llama", "forward", "https://github.com/ray-project/ray/pull/28388"),
    Case("debug_strings", "FSDP2", "gpt2", "step", "https://github.com/NVIDIA-NeMo/Emerging-Optimizers/pull/255"),
    Case("deep_copy", "FSDP2", "convnet", "after", "https://github.com/tgm-team/tgm/pull/235"),
    Case("list_of_arrays", "Trainer", "resnet", "collate", "https://github.com/huggingface/transformers/issues/19822"),
    Case("get_vocab", "Trainer", "bert", "collate", "https://github.com/huggingface/tokenizers/issues/483"),
    Case("error_rate", "Trainer", "gpt2", "step", "https://github.com/mozilla/DeepSpeech/issues/187"),
    Case("caller_lookup", "Trainer", "llama", "after", "https://github.com/mlcommons/logging/pull/18"),
    Case("resample", "Lightning", "convnet", "sample", "https://github.com/mozilla/TTS/pull/405"),
    Case("builtin_any", "Lightning", "vit", "step", "https://github.com/Lightning-AI/torchmetrics/pull/1038"),
    Case(
        "device_query", "Lightning", "resnet", "after", "https://github.com/Lightning-AI/pytorch-lightning/issues/189"
    ),
    Case(
        "csv_log",
        "Lightning",
        "gpt2",
        "after",
        "https://github.com/Lightning-AI/pytorch-lightning/issues/19240",
        ranks=(0,),
    ),
)
