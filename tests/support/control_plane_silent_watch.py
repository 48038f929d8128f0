"""Helpers for control_plane/test_silent_watch.py and the tests that build on it."""

from tests.control_plane.admin import Object
from tests.control_plane.proxy import Call


class Silence:
    """An event fault that, once `begins` is set, drops all events of the watches that were already open."""

    def __init__(self) -> None:
        self._open, self.begins = list[Call](), False
        self.delivered: list[Object] = []  # By watches that were opened later.

    async def __call__(self, call: Call, event: Object) -> Object | None:
        is_open = any(call is other for other in self._open)
        if not is_open and not self.begins:
            self._open.append(call)
        elif not is_open:
            self.delivered.append(event)
        return None if self.begins and is_open else event
