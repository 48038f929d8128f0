"""The search for a script's files, and the comparison of their tensors."""

import numpy
import pytest
import torch
from safetensors.torch import save_file

from paceline.cli.resume_check.written_files import WrittenFiles, tensor_digest

WRITERS = {
    "pt": lambda tensor, path: torch.save({"weight": tensor, "path": path}, path),
    "safetensors": lambda tensor, path: save_file({"weight": tensor}, path, {"path": str(path)}),
    "npy": lambda tensor, path: numpy.save(path, tensor.numpy()),
    "npz": lambda tensor, path: numpy.savez_compressed(path, weight=tensor.numpy()),
}


@pytest.mark.parametrize("suffix", WRITERS)
def test_digest_depends_only_on_the_tensors(tmp_path, suffix):
    first, same, other = (tmp_path / f"{number}.{suffix}" for number in range(3))
    for path, values in ((first, [1, 2]), (same, [1, 2]), (other, [2, 1])):
        WRITERS[suffix](torch.tensor(values), path)
    assert tensor_digest(first) == tensor_digest(same) != tensor_digest(other)
    same.write_bytes(same.read_bytes()[:-10])
    assert tensor_digest(same) != tensor_digest(first)


def test_only_the_scripts_new_files_are_found(tmp_path):
    run = tmp_path / "check/run"
    torch.save(torch.ones(1), tmp_path / "data.pt")
    files = WrittenFiles(tmp_path, run, run.parent)
    for path in (tmp_path / "out/best", run / "attempt-1/a.pt", run / "weights.safetensors", run / "checkpoints/b"):
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(torch.ones(1), path)
    (tmp_path / "log.txt").write_text("results {}")
    assert files.digests().keys() == {"out/best", "$PACELINE_OUTPUT/a.pt"}
