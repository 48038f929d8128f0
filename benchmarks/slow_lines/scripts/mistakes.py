"""The slowdowns. Each function prepares its data and returns the work that the training repeats.

The lines that end in `# at: NAME` are the right answers for that case.
"""

import copy
import inspect
import itertools
import logging
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import tokenizers
import torch
from scipy import ndimage, signal
from torch import nn

Work = Callable[[], object]
RANDOM = np.random.default_rng(0)


def pandas_rows(_: nn.Module) -> Work:
    """Read each window's target through `DataFrame.iloc`."""
    table = pd.DataFrame({"target": range(1000), "subject": "a", "onset": 0.5})

    def targets() -> object:
        return [table.iloc[window]["target"] for window in range(200)]  # at: pandas_rows

    return targets


def resample(_: nn.Module) -> Work:
    """Resample audio whenever it is loaded."""
    audio = RANDOM.random(280_000)

    def load_audio() -> object:
        return signal.resample_poly(audio, 160, 441)  # at: resample

    return load_audio


def negatives(_: nn.Module) -> Work:
    """Draw a few negatives without replacement, which shuffles the whole catalogue."""

    def draw() -> object:
        return np.random.choice(500_000, 4, replace=False)  # at: negatives

    return draw


def remote_listing(_: nn.Module) -> Work:
    """List a network folder for each batch. A sleep stands in for the file server."""

    def find_files() -> None:
        time.sleep(0.19)  # at: remote_listing

    return find_files


def list_of_arrays(_: nn.Module) -> Work:
    """Build a tensor from a list of NumPy arrays."""
    arrays = list(RANDOM.random((8, 40_000), dtype=np.float32))

    def stack() -> object:
        return torch.tensor(arrays)  # at: list_of_arrays

    return stack


def get_vocab(_: nn.Module) -> Work:
    """Copy a tokenizer's vocabulary to look up one token."""
    words = {f"word{number}": number for number in range(100_000)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "word0"))

    def padding_id() -> int:
        return tokenizer.get_vocab()["word1"]  # at: get_vocab

    return padding_id


def builtin_sum(_: nn.Module) -> Work:
    """Add up a tensor with Python's `sum`."""
    lengths = torch.randint(64, (20_000,))

    def count() -> object:
        return sum(lengths)  # at: builtin_sum

    return count


def kernel_loop(_: nn.Module) -> Work:
    """Build a resampling kernel one phase at a time."""
    taps = torch.arange(-8.0, 9.0)

    def kernel() -> object:
        phases = []
        for phase in range(1600):  # at: kernel_loop
            offsets = taps - phase / 1600  # at: kernel_loop
            window = torch.cos(offsets / 6).square()  # at: kernel_loop
            phases.append(offsets.sinc() * window)  # at: kernel_loop
        return torch.stack(phases)

    return kernel


def builtin_any(_: nn.Module) -> Work:
    """Look for NaNs with Python's `any`."""
    values = torch.rand(40_000)

    def has_nan() -> bool:
        return any(values.isnan())  # at: builtin_any

    return has_nan


def confusion_matrix(_: nn.Module) -> Work:
    """Count a confusion matrix by broadcasting over all pairs of classes."""
    predicted, actual = nn.functional.one_hot(torch.randint(170, (2, 256))).bool()

    def count() -> object:
        return (predicted.unsqueeze(1) & actual.unsqueeze(2)).sum(0)  # at: confusion_matrix

    return count


def error_rate(_: nn.Module) -> Work:
    """Compute an edit distance in Python."""
    guess, truth = RANDOM.integers(30, size=(2, 400)).tolist()

    def distance() -> int:
        row = list(range(len(truth) + 1))
        for word in guess:  # at: error_rate
            above = row  # at: error_rate
            row = [above[0] + 1]  # at: error_rate
            for column, expected in enumerate(truth):  # at: error_rate
                replaced = above[column] + (word != expected)  # at: error_rate
                row.append(min(replaced, above[column + 1] + 1, row[-1] + 1))  # at: error_rate
        return row[-1]

    return distance


def distance_maps(_: nn.Module) -> Work:
    """Compute the labels' distance maps in the step instead of beforehand."""
    masks = RANDOM.random((8, 192, 192)) > 0.1

    def targets() -> object:
        return ndimage.distance_transform_edt(masks)  # at: distance_maps

    return targets


def debug_strings(_: nn.Module) -> Work:
    """Format tensors for a log level that is turned off."""
    scales = torch.rand(28, 256)

    def log_scales() -> None:
        for scale in scales:  # at: debug_strings
            logging.getLogger("train").debug(f"scale: {scale}")  # at: debug_strings

    return log_scales


def caller_lookup(_: nn.Module) -> Work:
    """Call `inspect.stack` for each logged event."""

    def log_events() -> object:
        return [inspect.stack()[1].lineno for _ in range(40)]  # at: caller_lookup

    return log_events


def deep_copy(_: nn.Module) -> Work:
    """Copy annotations deeply."""
    annotations = [{"id": number, "box": [0, 0, number, number]} for number in range(9000)]

    def snapshot() -> object:
        return copy.deepcopy(annotations)  # at: deep_copy

    return snapshot


def device_query(_: nn.Module) -> Work:
    """Wait for a program that reports memory use. `sleep` stands in for `nvidia-smi`."""

    def memory() -> object:
        return subprocess.run(["sleep", "0.07"], capture_output=True, check=True)  # at: device_query

    return memory


def frequent_saves(model: nn.Module) -> Work:
    """Save compressed weights in every third step."""
    steps = itertools.count()

    def save() -> None:
        if next(steps) % 3 == 0:
            weights = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
            np.savez_compressed("weights.npz", **weights)  # at: frequent_saves

    return save


def csv_log(_: nn.Module) -> Work:
    """Write a whole file of metrics in each step."""
    metrics = pd.DataFrame(RANDOM.random((2500, 8)))

    def flush() -> None:
        metrics.to_csv(Path("metrics.csv"))  # at: csv_log

    return flush


def recompiling(_: nn.Module) -> Work:
    """Compile a module that counts its calls, with a limit on recompilations that is never reached."""
    torch._dynamo.config.recompile_limit = 200

    class Warmup(nn.Module):
        calls = 0

        def forward(self, gates: torch.Tensor) -> torch.Tensor:
            self.calls += 1
            for _ in range(8):
                gates = gates.tanh() * self.calls
            return gates

    warmup = torch.compile(Warmup(), backend="eager", dynamic=False)

    def gates() -> object:
        return warmup(torch.ones(8))  # at: recompiling

    return gates
