"""Every row of the compatibility table, in every mode, matches single-process training or is rejected clearly."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.diagnosis.telemetry import http_pages
from tests.compatibility.checks import REPORTED_BY_COORDINATOR, check_row
from tests.compatibility.rows import ROWS
from tests.compatibility.rows.tables import TABLES
from tests.compatibility.runner import Hosts
from tests.compatibility.table import MODES, SERVERS, Row
from tests.support.web_shutdown import shutdown_at_once

pytestmark = pytest.mark.slow
# The simulated device lacks these kernels.
NOT_SIMULATED = ("a recurrent network", "SyncBatchNorm", *(row.name for row in TABLES))
ALWAYS_ON_DEVICE = ("GradScaler with `fused=True`",)
# These two hold the beginnings of rows' names.
STOCK_OPTIMIZERS_AND_SCHEDULERS = ("`torch.optim.", "StepLR", "OneCycleLR", "Cosine", "LambdaLR", "SequentialLR")
ALWAYS_IN_A_RING = ("`torch.optim.AdamW", "OneCycleLR")


def device_cells(modes):
    return [
        pytest.param(
            row,
            mode,
            id=f"{row.name}-{mode}",
            marks=[pytest.mark.sweep] * (mode == "Asynchronous" or row.name not in ALWAYS_ON_DEVICE),
        )
        for row in ROWS
        for mode in modes
        if row.name not in NOT_SIMULATED and (row.name, mode) != REPORTED_BY_COORDINATOR
    ]


@pytest.fixture(autouse=True)
def _servers_stop_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_pages.Server, "shutdown", shutdown_at_once)


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    pool = Hosts()
    yield pool
    pool.close()


@pytest.fixture(scope="module")
def device_hosts() -> Iterator[Hosts]:
    hosts = Hosts("sim")
    yield hosts
    hosts.close()


def is_variant(row: Row, mode: str) -> bool:
    """Return True if other cells of the table test the same code, so that the sweep can take this one."""
    if mode == "Asynchronous":  # Scripts use the same client as in Synchronous.
        return row is not ROWS[0]
    # Servers imitate each optimizer and follow each scheduler, whereas a ring just calls the script's own.
    is_stock = row.name.startswith(STOCK_OPTIMIZERS_AND_SCHEDULERS) and not row.refused
    return mode == "AllReduce" and is_stock and not row.name.startswith(ALWAYS_IN_A_RING)


def cell(row: Row, mode: str):
    marks = [pytest.mark.sweep] * is_variant(row, mode)
    return pytest.param(row, mode, id=f"{row.name}-{mode}", marks=marks)


@pytest.mark.parametrize(("row", "mode"), [cell(row, mode) for row in ROWS for mode in MODES])
def test_script_matches_single_process_training(hosts: Hosts, row: Row, mode: str, tmp_path: Path) -> None:
    check_row(hosts, row, mode, tmp_path)


@pytest.mark.parametrize(("row", "mode"), device_cells(MODES))
def test_script_matches_single_process_on_a_device(device_hosts: Hosts, row: Row, mode: str, tmp_path: Path) -> None:
    check_row(device_hosts, row, mode, tmp_path)


@pytest.mark.parametrize("mode", SERVERS)
@pytest.mark.parametrize("row", TABLES, ids=[row.name for row in TABLES])
def test_tables_on_a_device_match_a_single_process_on_the_cpu(device_hosts, hosts, row, mode, tmp_path):
    """Tables on servers need no sparse tensors on the device, but one process does."""
    check_row(device_hosts, row, mode, tmp_path, reference=hosts)


@pytest.fixture(scope="module")
def device_server_hosts() -> Iterator[Hosts]:
    hosts = Hosts("sim", server_has_device=True)
    yield hosts
    hosts.close()


@pytest.mark.parametrize(("row", "mode"), device_cells(SERVERS))
def test_script_matches_single_process_with_server_on_a_device(
    device_server_hosts: Hosts, row: Row, mode: str, tmp_path: Path
) -> None:
    check_row(device_server_hosts, row, mode, tmp_path)
