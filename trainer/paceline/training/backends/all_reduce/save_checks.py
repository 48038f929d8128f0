"""The steps after which a ring's workers ask the coordinator whether to save. All must ask after the same ones."""

from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.store_requests import AfterStep


class SaveChecks:
    """One worker's schedule for asking the coordinator whether to save a checkpoint."""

    def __init__(self, store: RendezvousStore) -> None:
        self._store = store
        self.next_step = 1

    def ask(self, step: int) -> AfterStep:
        """Ask the coordinator what to do after this step. The answer also says after which step to ask next."""
        answer = self._store.after(step)
        self.next_step = answer.ask_after
        return answer

    def skip_to(self, step: int) -> None:
        """Set the step after which to ask next, for a worker that has resumed or joined."""
        self.next_step = step
