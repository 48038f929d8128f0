"""A deferred file has the values of the moment at which the framework wrote it."""

from pathlib import Path

import torch

from paceline.keep_progress._torch.deferred_files import DeferredFiles

WRITERS = [(torch, "save"), (None, "missing")]


def test_file_is_written_later_from_buffers_that_serve_every_save(tmp_path):
    deferred = DeferredFiles()
    weights = torch.zeros(1 << 20)
    buffers = set()
    for step in (1, 2):
        state = {"weights": weights.fill_(step), "tied": weights.detach(), "groups": [{"lr": step}]}
        with deferred.deferring(tmp_path, WRITERS):
            torch.save(state, tmp_path / "state.pt")
        weights.fill_(-1)
        state["groups"][0]["lr"] = -1
        (file,) = deferred.files
        assert not (tmp_path / file.name).exists()
        file.write(str(tmp_path / "later.pt"))
        saved = torch.load(tmp_path / "later.pt")
        assert (saved["weights"].unique().item(), saved["groups"]) == (step, [{"lr": step}])
        buffers.add(file.state["tied"].data_ptr())
    assert (len(buffers), deferred.nbytes, deferred.allocating_seconds) == (1, weights.nbytes, 0)


def test_other_files_are_written_at_once(tmp_path):
    deferred = DeferredFiles()
    large = torch.zeros(1 << 20)
    (tmp_path / "save").mkdir()
    files = {"outside": large, "save/small": large[:9].clone(), "save/object": [large, Path()]}
    with deferred.deferring(tmp_path / "save", WRITERS):
        for name, state in files.items():
            torch.save(state, tmp_path / name)
    assert (deferred.files, [(tmp_path / name).exists() for name in files]) == ([], [True] * 3)


def test_copy_keeps_the_memory_format(tmp_path):
    deferred = DeferredFiles()
    plain = torch.randn(64, 64, 16, 16)
    for moment in (plain, plain.to(memory_format=torch.channels_last)):
        with deferred.deferring(tmp_path, WRITERS):
            torch.save([moment], tmp_path / "optimizer.pt")
        torch.testing.assert_close(deferred.files[0].state, [moment], rtol=0, atol=0, check_stride=True)
