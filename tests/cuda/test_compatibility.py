"""The compatibility table holds on CUDA, with the differences that its rows state."""

from dataclasses import replace

import pytest

from paceline.diagnosis.telemetry import http_pages
from tests.compatibility.checks import REPORTED_BY_COORDINATOR, check_row
from tests.compatibility.rows import ROWS
from tests.compatibility.runner import Hosts
from tests.cuda.jobs import are_shared, visible_gpus
from tests.support.web_shutdown import shutdown_at_once

pytestmark = pytest.mark.sweep
CELLS = [
    pytest.param(row, mode, id=f"{row.name}-{mode}")
    for row in ROWS
    for mode in ("AllReduce", "Synchronous")
    if (row.name, mode) != REPORTED_BY_COORDINATOR
]


@pytest.fixture(scope="module")
def hosts():
    made = Hosts("cuda", gpus=visible_gpus(1) * 2 if are_shared() else visible_gpus(2))
    yield made
    made.close()


@pytest.mark.parametrize(("row", "mode"), CELLS)
def test_script_matches_single_process_training(hosts, row, mode, tmp_path, monkeypatch):
    monkeypatch.setattr(http_pages.Server, "shutdown", shutdown_at_once)
    if mode == "AllReduce" and row.with_nccl is not None:
        row = replace(row, refused={mode: row.with_nccl} if row.with_nccl else {})
    check_row(hosts, row, mode, tmp_path)
