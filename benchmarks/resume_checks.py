"""Measure what the fingerprints and the record of `keepProgress` add to Trainer's save of 100M parameters with AdamW."""

import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import transformers
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from paceline.keep_progress._torch import transformers_trainer
from paceline.keep_progress.framework_call import FrameworkCall
from paceline.keep_progress.keeper import Keeper
from paceline.keep_progress.stop_folder import StopSettings

REPEATS = 5


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    saves = _timed(Trainer, "_save_checkpoint")
    parts = _timed(FrameworkCall, "script_saved"), _timed(FrameworkCall, "at_boundary")
    transformers_trainer.KeptTrainer.delete_old_checkpoints = lambda _: None  # That is the script's own work.
    config = LlamaConfig(
        vocab_size=10_000, hidden_size=768, intermediate_size=2048, num_hidden_layers=12, num_attention_heads=12
    )
    data = [{"input_ids": row, "labels": row} for row in torch.randint(100, (64, 4))]
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder:
        os.environ.update(StopSettings(folder, "run", "attempt", 60.0, saves=f"{folder}/saves").to_environment())
        transformers_trainer.patch(transformers.trainer, Keeper(lambda: None, lambda: False))
        settings = {"max_steps": REPEATS + 1, "save_steps": 1, "per_device_train_batch_size": 1, "disable_tqdm": True}
        Trainer(LlamaForCausalLM(config), TrainingArguments(f"{folder}/out", **settings), train_dataset=data).train()
    added = [sum(each[index] for each in parts) for index in range(REPEATS)]  # The last step also has Paceline's save.
    shares = [own / save for own, save in zip(added, saves, strict=False)]
    yield "| save, s | added, ms | of the save | range | limit |"
    yield "|---|---|---|---|---|"
    spread = f"{statistics.median(shares):.1%} | {min(shares):.1%} to {max(shares):.1%}"
    yield f"| {statistics.median(saves):.2f} | {1e3 * statistics.median(added):.0f} | {spread} | 5% |"


def _timed(owner: type, name: str) -> list[float]:
    """Wrap a method, and return the list that gets the seconds of each call."""
    original: Callable[..., Any] = getattr(owner, name)
    seconds = []

    def timed(*arguments: Any, **keywords: Any) -> None:
        start = time.perf_counter()
        original(*arguments, **keywords)
        seconds.append(time.perf_counter() - start)

    setattr(owner, name, timed)
    return seconds
