"""Infer the script's position in its loop from the order of batch requests, gradients and steps.

Add no rules here: a new kind of loop should tell Paceline where it is, through an integration or the public API.
"""

import time
from collections import Counter
from dataclasses import replace
from typing import NamedTuple, Protocol

import torch

from paceline.training.data.datasets import DataSets
from paceline.training.data.position import DataPosition, Iteration


class ComputeTimes(Protocol):
    """The times of the script's latest computations, from time.perf_counter."""

    last_gradient: float | None  # None if no gradient was computed since the last step.
    last_forward: float | None  # The last forward pass with gradients enabled.


class BatchRequest(NamedTuple):
    """A request for a batch, with a summary of the script's activity before it."""

    is_for_training: bool  # The request ends a training step, and is not part of an evaluation.
    stepped_groups: int  # The number of optimizers that stepped since the previous request.
    follows_first_step: bool


class LoopTracker:
    """One script's position in its loop."""

    def __init__(self, data_sets: DataSets, times: ComputeTimes) -> None:
        self.data_sets = data_sets
        self._times = times
        self.batch_size = 0  # Samples in the newest batch.
        self.dataset = 0  # The dataset that yielded it.
        self.between_iterations = False  # An iteration is about to start, or the script has ended.
        self.training_requests = 0
        self.max_steps_per_batch = 0  # By one optimizer; 0 until the first batch is finished.
        self._requests = 0  # With gradients enabled.
        self._requests_at_step: dict[int, int] = {}  # At each optimizer's last step.
        self._training_request_time = 0.0
        self._steps_since_request = Counter[int]()
        self._steps_with_batch = Counter[int]()  # Since the last request for training.
        self._prefetched = False  # The newest batch is for the step after the current one.
        self._ended_without_gradient: tuple[Iteration, float | None] | None = None  # With the time of its last forward.
        self._last_collective: int | None = None  # The step count at the last collective within an epoch.
        self._has_irregular_collectives = False

    @property
    def has_gradients(self) -> bool:
        """Return True if a gradient was computed since the last step."""
        return self._times.last_gradient is not None

    @property
    def has_stepped(self) -> bool:
        """Return True once this process has made a step."""
        return bool(self._requests_at_step)

    def resume(self, max_steps_per_batch: int) -> None:
        """Restore the maximum number of steps per batch that an earlier process had observed."""
        self.max_steps_per_batch = max_steps_per_batch

    def position_reached(self) -> None:
        """Record that a pass over a dataset has reached its first batch or, after a resume, its saved data position."""
        self.between_iterations = False

    def script_ended(self) -> None:
        """Record that no iteration is open any more."""
        self.between_iterations = True

    def reads_from(self, dataset: int) -> None:
        """Record the dataset of the next batch."""
        self.dataset = dataset

    def batch_received(self, samples: int) -> None:
        """Record the size of the batch that the script receives."""
        self.batch_size = samples

    def batch_requested(self, dataset: int, iteration: Iteration | None) -> BatchRequest:
        """Record a request for the next batch. `iteration` is None if the script is starting a new iteration."""
        self._requests += torch.is_grad_enabled()
        self._ended_without_gradient = None
        self.data_sets.record_gradient(self._times.last_gradient)
        steps = self._steps_since_request
        self._steps_since_request = Counter()
        follows_first_step = bool(steps) and not self.max_steps_per_batch
        self.max_steps_per_batch = max(self.max_steps_per_batch, *steps.values(), 0)
        self.between_iterations = iteration is None
        if iteration is not None:
            self.dataset = dataset
        is_for_training = not self.data_sets.training() if iteration is None else bool(iteration.steps)
        if is_for_training:
            self.training_requests += 1
            self._training_request_time = time.perf_counter()
            self._steps_with_batch.clear()
        return BatchRequest(is_for_training, len(steps), follows_first_step)

    def iteration_ended(self, iteration: Iteration) -> None:
        """Record the end of an iteration. Without a pending gradient, no later step belongs to it."""
        if iteration.is_exhausted and not self.has_gradients:
            iteration.computes = False
            self._ended_without_gradient = iteration, self._times.last_forward

    def step_started(self) -> None:
        """Handle the start of a step: infer which batches produced its gradients."""
        last_gradient = self._times.last_gradient
        if self._ended_without_gradient is not None and last_gradient is not None:
            # One backward pass after the loop, for all its batches, makes the step part of that iteration.
            iteration, forward = self._ended_without_gradient
            is_last_forward = forward == self._times.last_forward
            iteration.computes = forward is not None and is_last_forward and forward > iteration.yielded_at
        self._ended_without_gradient = None
        self.data_sets.record_gradient(last_gradient)
        self._prefetched = last_gradient is not None and last_gradient < self._training_request_time

    def step_ended(self, group: int) -> bool:
        """Record a step. Return True if no batch request will mark its end.

        That is the case if the script has already fetched the next batch, or draws batches without `paceline.shard`.
        """
        self._steps_since_request[group] += 1
        self._steps_with_batch[group] += 1
        is_unmarked = self._prefetched or self._requests == self._requests_at_step.get(group, 0)
        self._requests_at_step[group] = self._requests
        if is_unmarked:
            self.between_iterations = False
        return is_unmarked

    def steps_with_batch(self, group: int) -> int:
        """Return the number of steps that an optimizer has made with the current batch."""
        return self._steps_with_batch[group] if self.data_sets.training() else 0

    def is_at_step_boundary(self, stepped_groups: int, groups: int) -> bool:
        """Return True if every optimizer has just stepped, and nothing was computed for the next step."""
        return stepped_groups == groups and not self.has_gradients and self.data_sets.knows_prefetch_depth()

    def collective_called(self, step: int) -> None:
        """Record a call of all_gather or mean within an epoch."""
        self._last_collective = step

    def is_replayable(self, step: int, groups: int) -> bool:
        """Return False once the script has called collectives in some steps but not in others.

        It probably counts steps itself, so a replacement would call them in other steps than the remaining workers.
        """
        if self._last_collective is not None and step > self._last_collective + groups:
            self._has_irregular_collectives = True
        return not self._has_irregular_collectives

    def positions(self) -> dict[int, DataPosition]:
        """Return each dataset's position, not counting a batch that no step has used yet."""
        positions = self.data_sets.positions()
        newest = positions.get(self.dataset)
        if newest is not None and self._prefetched and newest.given and not newest.ahead:
            positions[self.dataset] = replace(newest, given=newest.given - 1)
        elif newest is not None and self.between_iterations:
            positions[self.dataset] = replace(newest, is_kept=False)
        return positions
