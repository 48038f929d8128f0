"""The steps after which a ring's workers ask the coordinator whether to save. All must ask after the same ones."""

from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.store_requests import AfterStep


class SaveChecks:
    """One worker's schedule of those questions."""

    def __init__(self, store: RendezvousStore) -> None:
        self._store = store
        self.next_step = 1

    def ask(self, step: int) -> AfterStep:
        """Return the coordinator's instructions for after this step, which include when to ask again."""
        answer = self._store.after(step)
        self.next_step = answer.ask_after
        return answer

    def skip_to(self, step: int) -> None:
        """Ask next after this step, as a worker must that has resumed or joined."""
        self.next_step = step
