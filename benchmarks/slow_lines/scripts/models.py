"""Small models with random weights, and their data. A step takes about 90 ms on one CPU."""

import torch
import transformers
from torch import nn

Batch = dict[str, torch.Tensor]
VOCABULARY = 512
CLASSES = 10
BATCH_SIZES = {"gpt2": 5, "llama": 6, "bert": 7, "vit": 10, "resnet": 6, "convnet": 7, "llama-tagger": 1}
LENGTHS = {"gpt2": 64, "llama": 64, "bert": 64, "llama-tagger": 8}


class ConvNet(nn.Module):
    """A convolutional classifier whose operators are called from the script's own lines."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Conv2d(3, 64, 3, stride=2, padding=1)
        self.kernels = nn.ParameterList(torch.randn(64, 64, 3, 3) / 50 for _ in range(3))
        self.head = nn.Linear(64, CLASSES)

    def forward(self, pixel_values: torch.Tensor, labels: torch.Tensor) -> Batch:
        """Return the loss and the logits."""
        features = self.stem(pixel_values)
        for kernel in self.kernels:
            features = features + torch.conv2d(features, kernel, padding=1).relu()
        logits = self.head(features.mean((2, 3)))
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def build(name: str) -> nn.Module:
    """Return the named model."""
    size = {"hidden_size": 128, "num_hidden_layers": 3, "num_attention_heads": 4, "intermediate_size": 512}
    text = {"vocab_size": VOCABULARY, "use_cache": False, "bos_token_id": 1, "eos_token_id": 2}
    match name:
        case "gpt2":
            return transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=128, n_layer=3, n_head=4, **text))
        case "llama":
            return transformers.LlamaForCausalLM(transformers.LlamaConfig(**size, **text))
        case "llama-tagger":
            size |= {"hidden_size": 64, "num_hidden_layers": 1, "intermediate_size": 128}
            text |= {"vocab_size": 32_000, "num_labels": VOCABULARY}  # Large gradients for little computation.
            return transformers.LlamaForTokenClassification(transformers.LlamaConfig(**size, **text))
        case "bert":
            return transformers.BertForMaskedLM(transformers.BertConfig(**size, **text))
        case "vit":
            config = transformers.ViTConfig(image_size=64, patch_size=8, num_labels=CLASSES, **size)
            return transformers.ViTForImageClassification(config)
        case "resnet":
            config = transformers.ResNetConfig(
                hidden_sizes=[64, 128], depths=[2, 2], layer_type="basic", num_labels=CLASSES
            )
            return transformers.ResNetForImageClassification(config)
        case "convnet":
            return ConvNet()
    raise ValueError(f"unknown model {name!r}; choose from: {', '.join(BATCH_SIZES)}")


def sample(name: str) -> Batch:
    """Return a random sample for the named model."""
    if name in LENGTHS:
        tokens = torch.randint(VOCABULARY, (LENGTHS[name],))
        return {"inputs": tokens, "labels": tokens}
    return {"inputs": torch.rand(3, 64, 64), "labels": torch.randint(CLASSES, ())}
