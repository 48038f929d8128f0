"""Ranks in threads agree on a step through a real store, and all of them save or none does."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from paceline.keep_progress import agreement
from paceline.keep_progress.agreement import RankGroup, StopAgreement
from paceline.keep_progress.stop_folder import StopFolder


@pytest.fixture
def stop(tmp_path, monkeypatch):
    """Return a function that stops rank 0's pod, and returns the step at which each rank saves, and the problems."""
    monkeypatch.setattr(agreement, "IDLE_SECONDS", 0.01)

    def stop(steps_before, size=3, seconds=60.0, failed_collective=None, is_canceled=False):
        store = dist.HashStore()
        changes = []
        ranks = []
        for rank, steps in enumerate(steps_before):
            (tmp_path / str(rank)).mkdir()
            folder = StopFolder(str(tmp_path / str(rank)))
            check = "a collective has failed" if rank == failed_collective else ""
            ranks.append(StopAgreement(RankGroup(store, rank, size), folder, seconds, check.strip, changes.append))
            assert not any(ranks[-1].step_ended() for _ in range(steps))
        first = StopFolder(str(tmp_path / "0"))
        if is_canceled:
            first.cancel()
        first.request(time.monotonic() + seconds)
        while store.add(agreement.OFFERS, 0) < len(ranks):
            time.sleep(0.01)

        def train(rank, steps):
            return next((step for step in range(steps + 1, 20) if rank.step_ended()), None)

        with ThreadPoolExecutor(len(ranks)) as pool:
            saved = list(pool.map(train, ranks, steps_before))
        for rank in ranks:
            rank.close()
        return saved, set(filter(None, changes))

    return stop


def test_all_ranks_stop_at_the_next_step_that_none_has_passed(stop):
    assert stop([3, 5, 4]) == ([6, 6, 6], set())


@pytest.mark.parametrize(
    ("trouble", "reason"),
    [
        ({"size": 4, "seconds": 0.5}, "not all ranks have answered"),
        ({"failed_collective": 2}, "a collective has failed"),
        ({"is_canceled": True}, "another process has failed"),
    ],
    ids=["dead rank", "failed collective", "canceled"],
)
def test_no_rank_saves_after_a_failure(stop, trouble, reason):
    saved, (problem,) = stop([3, 3, 3], **trouble)
    assert saved == [None, None, None]
    assert reason in problem


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_training_continues_if_a_failed_agreement_cannot_be_reported(tmp_path):
    def report(problem):
        if problem:
            raise OSError("the disk is full")

    store, folder = dist.HashStore(), StopFolder(str(tmp_path))
    rank = StopAgreement(RankGroup(store, 0, 2), folder, 0.5, str, report)
    folder.request(time.monotonic() + 0.5)
    store.wait([agreement.OFFERS])
    assert not rank.step_ended()
    rank.close()
