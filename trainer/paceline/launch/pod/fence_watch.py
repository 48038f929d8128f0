"""Poll a pod's fences in the background, so that the pod ends soon after a newer one has taken over.

A pod has up to two: that of the checkpoints, which the control server holds, and that of its own stored results.
`base/storage/fence.py` describes the protocol.
"""

import threading
from contextlib import suppress

from paceline.base.storage.fence import Fence
from paceline.launch.processes.signals import start_without_signals
from paceline_core.errors import Superseded
from paceline_core.lifecycle.launch import ProcessSettings, Role

CLAIM_SECONDS = 2.0  # A control server starts after this long even if its claim is not stored yet.


class FenceWatch:
    """The fences of one attempt in a pod. Each has a thread of its own, because a request to a storage may hang."""

    def __init__(self) -> None:
        self._fences: list[Fence] = []
        self._is_closed = threading.Event()

    @property
    def error(self) -> Superseded | None:
        """Return the Superseded error if a newer pod has taken over one of the fences, or else None."""
        return next((error for fence in self._fences if (error := fence.error)), None)

    def watch_checkpoints(self, launch: ProcessSettings) -> None:
        """Watch the fence of the checkpoints, and claim it in a control server's pod. Raises Superseded."""
        # With parameter servers, workers need no access to the checkpoints, and they end with their servers.
        if launch.spec.checkpoint is None or (launch.role is Role.WORKER and not launch.spec.ring):
            return
        from paceline.training.checkpoint.storage import lookup

        root = lookup.root(launch)
        if root is None or root.fence is None:
            return
        has_polled = self.watch(root.fence, launch.timeouts.fence)
        if root.fence.is_held and has_polled.wait(CLAIM_SECONDS):
            root.fence.await_contest()

    def watch(self, fence: Fence, interval: float) -> threading.Event:
        """Poll a fence at once and then every `interval` seconds. Return an event that is set after the first poll."""
        self._fences.append(fence)
        has_polled = threading.Event()
        arguments = fence, interval, has_polled
        start_without_signals(threading.Thread(target=self._poll, args=arguments, name="fence", daemon=True))
        return has_polled

    def close(self) -> None:
        """Stop polling, without waiting for a request in progress."""
        self._is_closed.set()

    def _poll(self, fence: Fence, interval: float, has_polled: threading.Event) -> None:
        while not fence.error:
            with suppress(Exception):  # Saves report a storage that fails, and the next poll tries again.
                fence.poll(timeout=0.0)
            has_polled.set()
            if self._is_closed.wait(interval):
                return
