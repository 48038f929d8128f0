"""Find the nodes of a training that answer, from its pods' probes, the operator's links and Kubernetes. Pure.

A machine that has lost power or its network closes no connection, and Kubernetes takes most of a minute to notice. So
if there is any sign of trouble, the operator asks some pods, the *witnesses*, whether they can reach the others. A
probe only opens a TCP connection, which the other pod's kernel answers however busy its processes are.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TypeVar

from paceline_operator.inputs.pod_view import Pod

T = TypeVar("T")
ROUND_SECONDS = 3.0
FRESH_SECONDS = 12.0  # An older result of a probe says nothing.
CONFIRM_SECONDS = 12.0  # Probes must fail for this long, so that a brief outage restarts nothing.
# The limits of one round. Later rounds take other pods in turn.
WITNESSES = 32
TARGETS = 8


@dataclass(frozen=True)
class AddressProbe:
    """The latest result of one pod's probes of an address. Times are on the operator's clock."""

    witness: str  # The pod's UID.
    address: str
    at: float
    failing_since: float | None = None  # None if the address has answered.

    @property
    def is_confirmed(self) -> bool:
        """Return True if probes have kept failing for CONFIRM_SECONDS, measured up to the latest probe."""
        return self.failing_since is not None and self.at >= self.failing_since + CONFIRM_SECONDS


@dataclass(frozen=True)
class Silence:
    """The evidence that a node is unresponsive: neither the operator nor any probing pod can reach it."""

    since: float
    is_confirmed: bool  # By witnesses. Otherwise, they have only just begun to try, or there are none.
    is_unreachable: bool  # Kubernetes has lost contact too.


class Contacts:
    """A snapshot of which of a training's nodes are reachable.

    `linked` holds the UIDs of the pods that answer the operator.
    """

    def __init__(
        self, pods: Sequence[Pod], linked: Collection[str], probes: Sequence[AddressProbe], now: float
    ) -> None:
        self._pods = pods
        self._linked = linked
        self._probes = [probe for probe in probes if probe.at >= now - FRESH_SECONDS]
        self._now = now

    @cached_property
    def nodes(self) -> dict[str, list[Pod]]:
        """Return the pods whose containers run, by node."""
        nodes = defaultdict[str, list[Pod]](list)
        for pod in self._pods:
            if pod.node and pod.ip and (pod.phase == "Running" or pod.waits or pod.is_restarting):
                nodes[pod.node].append(pod)
        return dict(nodes)

    @cached_property
    def reached(self) -> set[str]:
        """Return the nodes that some pod's probe has reached."""
        return {target for _, target, probe in self._results if probe.failing_since is None}

    @cached_property
    def is_failing(self) -> bool:
        """Return True if any probe has just failed."""
        return any(probe.failing_since is not None for _, _, probe in self._results)

    @cached_property
    def silent(self) -> dict[str, Silence]:
        """Return the unresponsive nodes, by name.

        Such a node answers neither the operator nor any witness, and either a probe of it has failed or Kubernetes
        reports it as unreachable.
        """
        failures = defaultdict[str, list[AddressProbe]](list)
        for _, target, probe in self._results:
            failures[target].append(probe)
        silent = {}
        for node, pods in self.nodes.items():
            if node in self.reached or any(pod.uid in self._linked for pod in pods):
                continue
            unreachable = [pod.unready_since or self._now for pod in pods if pod.unreachable]
            if times := [*unreachable, *(probe.failing_since or self._now for probe in failures[node])]:
                is_confirmed = any(probe.is_confirmed for probe in failures[node])
                silent[node] = Silence(min(times), is_confirmed, bool(unreachable))
        return silent

    @cached_property
    def broken_links(self) -> list[tuple[str, str]]:
        """Return the pairs of nodes that both answer the operator, but not each other.

        If no probe at all succeeds, a network policy may forbid them, so that shows nothing.
        """
        failed = {(source, target) for source, target, probe in self._results if probe.is_confirmed}
        return sorted((a, b) for a, b in failed if a < b and (b, a) in failed) if self.reached else []

    def to_probe(self) -> list[tuple[str, str]]:
        """Return the probes to send in this round, each as the UID of the probing pod and the target address.

        One pod represents each node. Failed probes are repeated in both directions, and nodes that do not answer the
        operator are probed before the rest.
        """
        linked = {node: [pod for pod in pods if pod.uid in self._linked] for node, pods in self.nodes.items()}
        witnesses = {node: pods[0] for node, pods in linked.items() if pods}
        missed = [node for node in self.nodes if node not in witnesses]
        failed = [(source, target) for source, target, probe in self._results if probe.failing_since is not None]
        pairs = [pair for a, b in failed for pair in ((a, b), (b, a))][: WITNESSES * TARGETS]
        turn = int(self._now / ROUND_SECONDS)
        passes = turn * WITNESSES // max(len(witnesses), WITNESSES)
        others = [*missed[:TARGETS], *_window(list(witnesses), passes, TARGETS)]
        pairs += [(source, target) for source in _window(list(witnesses), turn, WITNESSES) for target in others]
        # The last pod, so that a witness probes another pod of its own node, if there is one.
        targets = ((witnesses[a], self.nodes[b][-1]) for a, b in dict.fromkeys(pairs) if a in witnesses)
        return [(witness.uid, pod.ip) for witness, pod in targets if pod is not witness and pod.ip]

    @cached_property
    def _results(self) -> list[tuple[str, str, AddressProbe]]:
        """Return the recent probes, each with the node that sent it and the node that it targeted."""
        if not self._probes:
            return []
        of_uid = {pod.uid: node for node, pods in self.nodes.items() for pod in pods}
        of_address = {pod.ip: node for node, pods in self.nodes.items() for pod in pods}
        known = (probe for probe in self._probes if probe.witness in of_uid and probe.address in of_address)
        return [(of_uid[probe.witness], of_address[probe.address], probe) for probe in known]


def _window(items: Sequence[T], turn: int, size: int) -> list[T]:
    """Return up to `size` consecutive items, wrapping around. Each `turn` continues after the previous one."""
    return [items[(turn * size + offset) % len(items)] for offset in range(min(size, len(items)))]
