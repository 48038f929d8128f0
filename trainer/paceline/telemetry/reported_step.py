"""One step as a worker reports it. Every field is validated before it reaches the log, the live page or a total."""

import msgspec

from paceline.terminal.text import printable
from paceline.transport.messages import Count, Finite, Message, Number
from paceline_core.attribution import PHASES

REASON_LENGTH = 100  # Characters.


class ReportedStep(Message, frozen=True):
    """One worker's step. Durations are in seconds."""

    step: Count
    version: Count  # The number of updates that the model holds after the step.
    time: Finite  # When the step ended, as Unix time.
    latency: Finite  # From the last gradient to the new parameters.
    wall: Finite
    phases: dict[str, Finite]
    staleness: Count
    accepted: bool
    reason: str  # Why the gradient was rejected.
    loss: Number | None = None
    inputs: Count | None = None  # A checksum of the model's inputs, if they were sampled in this step.

    def sanitized(self) -> "ReportedStep":
        """Return this step with only the known phases, and with a short, printable reason."""
        phases = {phase: self.phases[phase] for phase in PHASES if phase in self.phases}
        return msgspec.structs.replace(self, phases=phases, reason=printable(self.reason, REASON_LENGTH))
