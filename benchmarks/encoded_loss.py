"""The language example's loss with each `gradients.encoding`, on 256 evenly spaced windows of its text. One run each."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch
import yaml
from safetensors.torch import load_file

from benchmarks.runs import environment
from paceline.examples.language import Text, Transformer

MANIFEST = Path(__file__).parents[1] / "manifests/examples/language.yaml"
ENCODINGS = ("Float32", "BFloat16", "Int8")
WINDOWS = 256


def rows() -> Iterator[str]:
    """Yield the table."""
    yield "| topology | encoding | loss | above Float32 |"
    yield "|---|---|---|---|"
    for topology in ("AllReduce", "ParameterServer"):
        losses = [_loss(_train(topology, encoding)) for encoding in ENCODINGS]
        for encoding, loss in zip(ENCODINGS, losses, strict=True):
            yield f"| {topology} | {encoding} | {loss:.4f} | {loss / losses[0] - 1:+.2%} |"


def _train(topology: str, encoding: str) -> Transformer:
    training = yaml.safe_load(MANIFEST.read_text())
    spec = training["spec"]
    spec |= {"topology": topology, "gradients": {"encoding": encoding}}
    if topology == "AllReduce":
        del spec["parameterServer"]
    model = Transformer()
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder:
        weights = Path(folder, "weights.safetensors")
        spec["workers"]["template"]["spec"]["containers"][0]["command"] += ["--save", str(weights)]
        Path(folder, MANIFEST.name).write_text(yaml.safe_dump(training))
        command = [sys.executable, "-m", "paceline.cli", "run", MANIFEST.name]
        subprocess.run(command, cwd=folder, env=environment(), check=True, stdout=subprocess.PIPE, timeout=1200)
        model.load_state_dict(load_file(weights))
    return model


@torch.no_grad()
def _loss(model: Transformer) -> float:
    text = Text(4 << 20)
    windows = torch.stack([text[index * len(text) // WINDOWS] for index in range(WINDOWS)])
    logits = model(windows[:, :-1])
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten()).item()
