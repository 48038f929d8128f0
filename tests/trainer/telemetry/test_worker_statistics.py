"""What a server counts of a worker."""

import pytest

from paceline.telemetry.server.worker_statistics import new_workers
from tests.support.trainer.messages import reported_step


def row(step, accepted, loss=1.0):
    return reported_step(step=step, accepted=accepted, loss=loss)


@pytest.mark.parametrize(("repeats", "expected"), [(True, 3), (False, 5)])
def test_a_step_that_is_repeated_counts_once(repeats: bool, expected: int) -> None:
    worker = new_workers(1)[0]
    worker.report([row(1, True), row(2, False), row(3, True), row(4, False), row(5, True)], {}, repeats)
    assert worker.step == expected


def test_a_loss_that_is_told_now_and_then_stays() -> None:
    worker = new_workers(1)[0]
    worker.report([row(1, True), row(2, True, loss=None)], {}, repeats=False)
    assert worker.loss == 1.0


def test_another_process_begins_to_count_anew() -> None:
    worker = new_workers(1)[0]
    worker.report([row(step, step % 2 == 0) for step in range(1, 41)], {}, repeats=True)
    assert worker.step == 20
    worker.report([row(1, True), row(2, True)], {}, repeats=True)
    assert worker.step == 2
