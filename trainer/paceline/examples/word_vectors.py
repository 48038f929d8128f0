"""Train word vectors on the source of Python's standard library, and print the nearest neighbours of some words.

The model is skip-gram with negative sampling (word2vec). With parameter servers, no worker holds its two tables.
"""

import argparse
import os
import re
from collections import Counter
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import logsigmoid, normalize
from torch.utils.data import DataLoader, TensorDataset

import paceline
from paceline.optim import RowWiseAdagrad

WIDTH = 64
PASSAGE = 32  # Words in one sample.
WINDOW = 4  # A word's context is this many words on each side.
NOISE_WORDS = 16  # Random words for each passage, which all its words share as negative samples.
NOISE_WEIGHT = 5  # Negative samples count this many times as much as the context.
MIN_COUNT = 10  # Rarer words are dropped.
COMMON = 3e-4  # Words with a larger share of the text are thinned out.
SLICE_ROWS = 1024  # Rows that the search for neighbours reads at once.
NEIGHBOURS = 5


def read_text() -> tuple[list[str], torch.Tensor]:
    """Return the vocabulary, most frequent word first, and the standard library's modules as ids [words] in it."""
    files = sorted(Path(os.__file__).parent.glob("*.py"))
    text = "\n".join(file.read_text(encoding="utf-8", errors="replace") for file in files)
    words = [word.lower() for word in re.findall(r"[A-Z]?[a-z]{2,}|[A-Z]{2,}(?![a-z])", text)]  # Splits camelCase too.
    vocabulary = [word for word, count in Counter(words).most_common() if count >= MIN_COUNT]
    ids = {word: index for index, word in enumerate(vocabulary)}
    return vocabulary, torch.tensor([ids[word] for word in words if word in ids])


def passages(text: torch.Tensor) -> TensorDataset:
    """Drop most occurrences of common words, the same ones on every worker, and cut the rest into passages."""
    share = text.bincount() / len(text)
    draws = torch.rand(len(text), generator=torch.Generator().manual_seed(0))
    kept = text[draws < (COMMON / share[text]).sqrt()]
    return TensorDataset(kept.unfold(0, PASSAGE, PASSAGE))


class SkipGram(nn.Module):
    """Two vectors for each word: its own, and the one that it has in the context of other words."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self.words = nn.Embedding(rows, WIDTH, sparse=True, device="meta")
        self.contexts = nn.Embedding(rows, WIDTH, sparse=True, device="meta")
        paceline.init_table(self.words, std=0.01)
        paceline.init_table(self.contexts, std=0)
        positions = torch.arange(PASSAGE)
        distance = (positions[:, None] - positions).abs()
        self.in_window = (distance > 0) & (distance <= WINDOW)

    def forward(self, text: torch.Tensor, noise: torch.Tensor) -> torch.Tensor:
        """Return the loss for passages [batch, PASSAGE] and their negative samples [batch, NOISE_WORDS]."""
        # All lookups come before their first use, so that they need only one request to each server.
        words = self.words(text)
        contexts = self.contexts(text)
        negatives = self.contexts(noise)
        real = (words @ contexts.mT)[:, self.in_window]
        fake = words @ negatives.mT
        return -logsigmoid(real).mean() - NOISE_WEIGHT * logsigmoid(-fake).mean()


@torch.no_grad()
def neighbours(table: nn.Embedding, word: int) -> list[int]:
    """Return the ids of the other words with the highest cosine similarity. The table is read in slices."""
    vector = table.weight[word : word + 1][0]
    starts = range(0, table.num_embeddings, SLICE_ROWS)
    similarity = torch.cat([normalize(table.weight[start : start + SLICE_ROWS]) @ vector for start in starts])
    similarity[word] = -torch.inf
    nearest: list[int] = similarity.topk(NEIGHBOURS).indices.tolist()
    return nearest


def arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--batch-size", type=int, default=64, help="passages per worker and step")
    parser.add_argument("--lr", type=float, default=0.2)
    parser.add_argument(
        "--words",
        nargs="+",
        default=["month", "socket", "thread", "stdout", "encode", "true"],
        help="the words whose neighbours are printed",
    )
    return parser.parse_args()


def main() -> None:
    """Train the vectors, then print the neighbours on worker 0."""
    options = arguments()
    vocabulary, text = read_text()
    if unknown := [word for word in options.words if word not in vocabulary]:
        raise SystemExit(
            f"the vocabulary lacks {', '.join(unknown)}; choose lowercase words that occur at least {MIN_COUNT} times"
        )
    noise_odds = text.bincount() ** 0.75

    torch.manual_seed(0)
    model = SkipGram(len(vocabulary))
    optimizer: torch.optim.Optimizer = RowWiseAdagrad(model.parameters(), lr=options.lr)
    batches = paceline.shard(DataLoader(passages(text), batch_size=options.batch_size, shuffle=True, drop_last=True))
    model, optimizer = paceline.distribute(model, optimizer, total_steps=options.steps)
    sampler = torch.Generator().manual_seed(paceline.rank())  # Each worker draws its own negative samples.
    paceline.state(sampler=sampler)

    for step, (batch,) in paceline.steps(batches, options.steps):
        noise = torch.multinomial(noise_odds, len(batch) * NOISE_WORDS, replacement=True, generator=sampler)
        optimizer.zero_grad()
        loss = model(batch, noise.view(len(batch), NOISE_WORDS))
        loss.backward()
        optimizer.step()
        paceline.report(loss=loss)
        if paceline.rank() == 0 and (step in (0, options.steps - 1) or (step + 1) % 100 == 0):
            print(f"step {step + 1}: loss {loss.item():.3f}")

    if paceline.rank() == 0:
        for word in options.words:
            nearest = neighbours(model.words, vocabulary.index(word))
            print(f"nearest to {word}: {', '.join(vocabulary[index] for index in nearest)}")


if __name__ == "__main__":
    main()
