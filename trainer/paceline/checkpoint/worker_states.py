"""Saved worker states, and their conversion for resuming with a different number of workers."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from paceline.checkpoint import state_values

REACHED = "reached"  # Per optimizer, the step up to which the worker must replay.
MOST_STEPS = "most_steps"  # The most steps that one optimizer made with one batch.
PLACES = "places"  # Per dataset, the data position of each worker, if the workers did not wait for each other.
ENDED = "ended"  # The final positions of discarded datasets, run-length encoded.
LEARNER = "learner"  # The number of processes per learner, which all make the same steps.
BEGUN: Mapping[str, Any] = {"epoch": 0, "given": 0}
# A script that trains on its model's own output may create a dataset in each of 100,000 rounds. Most discarded datasets
# end at the same position, so the numbers of those that share a position are stored as runs.
Place = Mapping[str, Any]
Run = list[Any]  # [first number, last number, stride (0 for a single dataset), position]
RECENT = 16  # A dataset can extend only this many of the latest runs.


def add_ended(runs: list[Run], number: int, place: Place) -> None:
    """Add a discarded dataset to the runs. Its number must be higher than all earlier ones."""
    for run in reversed(runs[-RECENT:]):  # A script may create several datasets per round.
        _, last, stride, position = run
        if last < number == last + (stride or number - last) and position == place:
            run[1:3] = number, number - last
            return
    runs.append([number, number, 0, place])


def ended_places(runs: list[Run]) -> Iterator[tuple[int, Place]]:
    """Yield each dataset's number and position. Datasets in one run share the position object."""
    for first, last, stride, position in runs:
        for number in range(first, last + 1, stride or 1):
            yield number, position


def repeats(state: bytes) -> bool:
    """Return True if the steps after this state are known to be replayable, because it was prepared for a replay."""
    return REACHED in state_values.decode(state)


def learner(states: Iterable[bytes]) -> int | None:
    """Return the number of processes per learner from the first non-empty state, or None if all are empty."""
    state = next(filter(None, states), None)
    return int(state_values.decode(state).get(LEARNER, 1)) if state else None


def common(states: Sequence[bytes]) -> bytes:
    """Merge the states of workers that did not wait for each other, to resume with a different number of workers.

    The result is the state of the worker that was furthest behind, plus every worker's data position. A worker with an
    empty state had no data left.
    """
    decoded = [state_values.decode(state) if state else None for state in states]
    present = [state for state in decoded if state is not None]
    if not present:
        return b""
    _tell_ended(present)
    data = {number: {**position, "looks": {}} for state in present for number, position in state["data"].items()}

    def progress(state: Mapping[str, Any]) -> list[tuple[int, int]]:
        positions = [state["data"].get(number, BEGUN) for number in sorted(data)]
        return [(position["epoch"] + (position["given"] is None), position["given"] or 0) for position in positions]

    behind = min(present, key=lambda state: (progress(state), sum(state["numbers"])))
    positions = {number: _places(decoded, number) for number in data}
    return state_values.encode({**behind, "data": data | behind["data"], PLACES: positions})


def _tell_ended(states: Sequence[dict[str, Any]]) -> None:
    """Copy each state's discarded datasets into its `data`, except those that every worker has discarded."""
    ended = [dict(ended_places(state.get(ENDED, []))) for state in states]
    everywhere = set.intersection(*map(set, ended))
    for state, positions in zip(states, ended, strict=True):
        state["data"] = {
            number: position for number, position in positions.items() if number not in everywhere
        } | state["data"]


def _places(states: Sequence[Any], number: int) -> list[tuple[int, int | None]]:
    """Return each worker's epoch in a dataset, and the batches that it received in that epoch (None for all)."""
    last = max(state["data"][number]["epoch"] for state in states if state is not None and number in state["data"])
    positions: list[Mapping[str, Any]] = [
        {"epoch": last, "given": None} if state is None else state["data"].get(number, BEGUN) for state in states
    ]
    return [(position["epoch"], position["given"]) for position in positions]


def with_reached(state: bytes, steps: Sequence[int]) -> bytes:
    """Turn a lost worker's snapshot into a state that replays up to `steps`, each optimizer's last applied step."""
    return state_values.encode({**state_values.decode(state), REACHED: list(steps)})
