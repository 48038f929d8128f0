"""The data-parallel rank is the worker's own until a model's mesh says otherwise."""

import pytest

from paceline.training.data.data_parallel import VARIABLE, DataParallel


@pytest.mark.parametrize(
    ("reads_early", "of_model", "warns"), [(False, (1, 2), False), (True, (3, 4), False), (True, (1, 2), True)]
)
def test_rank_of_the_model_reaches_new_processes(monkeypatch, caplog, reads_early, of_model, warns):
    monkeypatch.setenv(VARIABLE, "")
    worker = DataParallel(3, 4)
    if reads_early:
        assert worker.read() == (3, 4)
    worker.set(*of_model)
    assert worker.read() == DataParallel(3, 4).read() == of_model
    assert ("before paceline.distribute()" in caplog.text) == warns
