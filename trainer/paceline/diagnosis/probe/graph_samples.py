"""Sample a script's backward graphs: in steps 1, 2, 4, 8 and so on, and after a pass that leaves gradients out."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch

from paceline.base._torch import sharding
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import backward_graph, thread_stacks
from paceline.diagnosis.probe.model_parameters import ModelParameters
from paceline.diagnosis.probe.step_losses import gradient_of
from paceline_core.diagnosis.evidence import MAX_NAMED, Graph, Graphs, Leaf

MAX_PASSES = 8  # Of one step.
EARLY_STEP = 2  # Without DDP, measuring starts only after the first pass.
FREE_PARAMETERS = 2000  # The gradients of this many are counted after every pass.
REST_FACTOR = 1000  # The pause after a longer count, or the walk of an incomplete pass, in multiples of its cost.


class GraphSamples:
    """The sampler of one process's graphs. The training thread replaces `graphs`, and any thread may read it."""

    def __init__(self, parameters: ModelParameters) -> None:
        self.graphs: Graphs | None = None
        self._parameters = parameters
        self._step = 0  # The latest one that is sampled.
        self._unreached = set[int]()  # By that step's passes so far.
        self._fewest_missing = sys.maxsize
        self._checks_at = 0.0

    @fail_safe("the backward graph")
    def pass_ended(self, roots: Sequence[Any], step: int) -> None:
        """Handle the end of an outermost backward pass in this step."""
        is_incomplete = time.perf_counter() >= self._checks_at and self._has_fewer_gradients()
        graphs = self.graphs
        if graphs is None or step.bit_length() > self._step.bit_length():
            self._step = step
            graph, self._unreached = self._walk(roots, step, None)
            self._set_late(graph)
        elif step == self._step and graphs.late.passes < MAX_PASSES:
            graph, self._unreached = self._walk(roots, step, self._unreached)
            self._set_late(_joined(graphs.late, graph))
        elif is_incomplete:
            began = time.thread_time()
            self.graphs = replace(graphs, incomplete=self._walk(roots, step, None)[0])
            self._rest(began)

    def _has_fewer_gradients(self) -> bool:
        """Return True if more of the optimizers' parameters lack a gradient than after an earlier pass."""
        began = time.thread_time()
        groups = [group for optimizer in list(self._parameters.optimizers) for group in optimizer.param_groups]
        empty = [each for group in groups for each in group["params"] if not each.is_leaf or each.grad is None]
        missing = sum(gradient_of(parameter) is None for parameter in empty)
        if sum(len(group["params"]) for group in groups) > FREE_PARAMETERS:
            self._rest(began)
        if groups:
            self._fewest_missing = min(missing, self._fewest_missing)
        return missing > self._fewest_missing

    def _rest(self, began: float) -> None:
        self._checks_at = time.perf_counter() + REST_FACTOR * (time.thread_time() - began)

    def _set_late(self, graph: Graph) -> None:
        graphs = self.graphs or Graphs(graph, graph)
        is_early = graph.step <= max(EARLY_STEP, graphs.early.step)
        self.graphs = replace(graphs, early=graph if is_early else graphs.early, late=graph)

    def _walk(self, roots: Sequence[Any], step: int, candidates: set[int] | None) -> tuple[Graph, set[int]]:
        """Return a pass's graph, and the ids of the parameters among `candidates`, or all, that it does not reach."""
        found = backward_graph.walk(roots)
        entries = self._parameters.entries()
        trainable = {key: each for key, each in entries.items() if each.is_in_model and each.tensor.requires_grad}
        unreached = (trainable.keys() if candidates is None else candidates & trainable.keys()) - set(
            map(id, found.leaves)
        )
        is_known = found.size < backward_graph.MAX_NODES
        is_sharded = any(sharding.is_dtensor(each.tensor) for each in trainable.values())
        if unreached and (found.has_custom_functions or is_sharded):
            # Only the gradients can tell then, unless the framework takes them away or the pass has failed.
            with_gradient = {key for key, each in trainable.items() if gradient_of(each.tensor) is not None}
            is_known &= bool(with_gradient) and sys.exc_info()[0] is None
            unreached -= with_gradient
        # The leaves of a sharded model are gathered copies of its parameters.
        others = [each for each in found.leaves if id(each) not in entries]
        others = [each for each in others if not (is_sharded and isinstance(each, torch.nn.Parameter))]
        leaves = [
            Leaf(backward_graph.describe(each.shape, each.dtype), each.numel() * each.element_size()) for each in others
        ]
        names = [each.name for key, each in trainable.items() if key in unreached and is_known]
        graph = Graph(
            step,
            thread_stacks.calling_line(),
            1,
            found.size,
            found.operations,
            len(names) if is_known else None,
            tuple(names[:MAX_NAMED]),
            len(leaves),
            _largest(leaves),
        )
        return graph, unreached


def _joined(earlier: Graph, later: Graph) -> Graph:
    """Add a later pass of the same step, whose unreached parameters are those that no pass has reached."""
    return replace(
        earlier,
        passes=earlier.passes + 1,
        size=max(earlier.size, later.size),
        unreached_count=later.unreached_count,
        unreached=later.unreached,
        leaf_count=max(earlier.leaf_count, later.leaf_count),
        leaves=max(earlier.leaves, later.leaves, key=lambda leaves: sum(each.nbytes for each in leaves)),
    )


def _largest(leaves: Sequence[Leaf]) -> tuple[Leaf, ...]:
    return tuple(sorted(leaves, key=lambda leaf: -leaf.nbytes)[:MAX_NAMED])
