"""Models of real sizes with random weights, and their batches. Without a real GPU, all are tiny."""

import os

import torch
from transformers import LlamaConfig, LlamaForCausalLM, ResNetConfig, ResNetForImageClassification

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
IS_TINY = DEVICE == "cpu" or "CUDA_MOCK_DEVICES" in os.environ
FIELDS = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
LLAMAS = {"20M": (512, 1408, 4, 8, 8), "130M": (768, 2048, 12, 12, 12), "1B": (2048, 5632, 22, 32, 4)}
VOCABULARIES = {"20M": 8000, "130M": 32000, "1B": 32000}


def create(name: str) -> torch.nn.Module:
    """Return ResNet-50, or the Llama with this number of parameters."""
    torch.manual_seed(0)
    with torch.device(DEVICE):
        if name == "ResNet-50":
            sizes = {"embedding_size": 8, "hidden_sizes": [16], "depths": [1]} if IS_TINY else {}
            return ResNetForImageClassification(ResNetConfig(num_labels=1000, **sizes))
        sizes = dict(zip(FIELDS, (32, 64, 2, 2, 2) if IS_TINY else LLAMAS[name], strict=True))
        return LlamaForCausalLM(
            LlamaConfig(vocab_size=100 if IS_TINY else VOCABULARIES[name], use_cache=False, **sizes)
        )


def batch(name: str, rows: int, length: int) -> dict[str, torch.Tensor]:
    """Return random arguments for a model: `rows` sequences or square images of this length, with their labels."""
    rows, length = (2, 16) if IS_TINY else (rows, length)
    if name == "ResNet-50":
        return {"pixel_values": torch.randn(rows, 3, length, length), "labels": torch.randint(1000, (rows,))}
    tokens = torch.randint(100, (rows, length))
    return {"input_ids": tokens, "labels": tokens}


def synchronize() -> None:
    """Wait for the GPU, if there is one."""
    torch.get_device_module(DEVICE).synchronize()
