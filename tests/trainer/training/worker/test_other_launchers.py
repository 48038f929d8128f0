"""A script with paceline.distribute() warns if another launcher has started several processes of it."""

import pytest
import torch

import paceline
from paceline.training.worker import other_launchers


@pytest.mark.parametrize(
    ("environment", "group_size", "expected"),
    [
        ({"WORLD_SIZE": "1", "SLURM_NTASKS": "4", "PMI_SIZE": "many"}, 1, None),
        ({"SLURM_STEP_NUM_TASKS": "4"}, 1, "SLURM_STEP_NUM_TASKS=4"),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, 1, "OMPI_COMM_WORLD_SIZE=2"),
        ({}, 3, "its process group has 3"),
    ],
)
def test_several_processes_are_recognized(environment, group_size, expected):
    assert other_launchers.evidence(environment, group_size) == expected


def test_distribute_warns_once_with_the_cure(monkeypatch, caplog):
    monkeypatch.setenv("WORLD_SIZE", "2")
    other_launchers.warn_once.cache_clear()
    model = torch.nn.Linear(1, 1)
    for parameter in model.parameters():
        paceline.distribute(model, torch.optim.SGD([parameter]))
    assert caplog.text.count("start the script with `paceline run") == 1
