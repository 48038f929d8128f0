"""Fine-tune all of GPT-2 with FSDP2 on text files: the modules of Python's standard library, or your own.

No process holds the whole model. It is created on the meta device, and each worker reads only its own shards.
"""

import argparse
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader
from torch.distributed.checkpoint.state_dict_loader import load as load_shards
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import paceline
from paceline.examples.device import best_device
from paceline.examples.fine_tuning import TEST_WINDOWS, mean_loss, windows


def arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="openai-community/gpt2", help="a GPT-2 model on huggingface.co, or a folder")
    parser.add_argument("--text", type=Path, default=Path(os.__file__).parent, help="folder of training text files")
    parser.add_argument("--files", default="*.py", help="glob pattern of the files to use")
    parser.add_argument("--characters", type=int, default=25_000, help="maximum number of characters to use")
    parser.add_argument("--length", type=int, default=64, help="context length in tokens")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--batch-size", type=int, default=2, help="sequences per worker and step")
    parser.add_argument("--lr", type=float, default=1e-4)
    return parser.parse_args()


def sharded_model(name: str, device: torch.device) -> tuple[Any, Any]:
    """Load this worker's shards of a pretrained model, and its tokenizer."""
    try:
        from huggingface_hub import snapshot_download
        from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel
    except ImportError:
        raise SystemExit("this example needs the library transformers: pip install transformers") from None
    files = ["config.json", "tokenizer*.json", "vocab.json", "merges.txt", "model.safetensors"]
    folder = name if os.path.isdir(name) else snapshot_download(name, allow_patterns=files)
    with torch.device("meta"):
        model: Any = GPT2LMHeadModel(GPT2Config.from_pretrained(folder))
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*model.transformer.h, model):
        fully_shard(module, mesh=mesh)
    model.to_empty(device=device)

    reader = HuggingFaceStorageReader(folder)
    has_head = "transformer.wte.weight" in reader.read_metadata().state_dict_metadata
    shards = model.transformer.state_dict(prefix="transformer." if has_head else "")
    load_shards(shards, storage_reader=reader)
    return model, AutoTokenizer.from_pretrained(folder)


def main() -> None:
    """Train the model. All workers evaluate it, because each forward pass needs every shard."""
    options = arguments()
    torch.manual_seed(0)
    device = best_device()
    dist.init_process_group(dist.get_default_backend_for_device(device))
    model, tokenizer = sharded_model(options.model, device)
    data = windows(tokenizer, options)
    train: Any = data[:-TEST_WINDOWS]
    test = data[-TEST_WINDOWS:].to(device)

    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr)
    model, optimizer = paceline.distribute(model, optimizer, total_steps=options.steps)
    batches = paceline.shard(DataLoader(train, batch_size=options.batch_size, shuffle=True, drop_last=True))
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, options.steps)
    paceline.state(schedule=schedule)

    def evaluate(when: str) -> None:
        loss = sum(mean_loss(model, part) for part in test.chunk(8)) / 8
        paceline.report(test_loss=loss)
        if paceline.rank() == 0:
            print(f"{when}: loss {loss:.3f}")

    if paceline.completed_steps() == 0:
        evaluate("before")
    for _, batch in paceline.steps(batches, options.steps):
        optimizer.zero_grad()
        window = batch.to(device)
        loss = model(input_ids=window, labels=window).loss
        loss.backward()
        optimizer.step()
        schedule.step()
        paceline.report(loss=loss)
    evaluate("after")

    if paceline.rank() == 0:  # Paceline puts the weights beside these files, so from_pretrained() can load the folder.
        folder = os.environ.get("PACELINE_OUTPUT", ".")
        model.config.transformers_weights = "weights.safetensors"
        model.config.to_json_file(os.path.join(folder, "config.json"))
        tokenizer.save_pretrained(folder)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
