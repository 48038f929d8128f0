"""The table of update strategies. Each has its own file and one entry here; the first is the default."""

from collections.abc import Mapping

from paceline_core.strategies.asynchronous import ASYNCHRONOUS
from paceline_core.strategies.backup_workers import BACKUP_WORKERS
from paceline_core.strategies.declaration import Strategy
from paceline_core.strategies.delay_adaptive import DELAY_ADAPTIVE
from paceline_core.strategies.local_steps import LOCAL_STEPS
from paceline_core.strategies.ringmaster import RINGMASTER
from paceline_core.strategies.stale_synchronous import STALE_SYNCHRONOUS
from paceline_core.strategies.synchronous import SYNCHRONOUS

STRATEGIES: Mapping[str, Strategy] = {
    strategy.name: strategy
    for strategy in (
        SYNCHRONOUS,
        ASYNCHRONOUS,
        BACKUP_WORKERS,
        STALE_SYNCHRONOUS,
        RINGMASTER,
        DELAY_ADAPTIVE,
        LOCAL_STEPS,
    )
}
DEFAULT = next(iter(STRATEGIES.values()))
