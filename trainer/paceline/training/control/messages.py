"""The messages on a worker's report connection, and the unsolicited messages that a server sends to a worker."""

from typing import Annotated, Any

import msgspec

from paceline.base.transport.frames import UNREADABLE
from paceline.base.transport.messages import Count, Group, Hello, Message
from paceline.diagnosis.records.reported_samples import ReportedSamples
from paceline.diagnosis.records.reported_step import ReportedPoints, ReportedStep
from paceline.training.model.signature import Signature
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.errors import ProtocolError

NAME_LENGTH = 500  # Characters of a tensor's name that are kept.


class ModelHello(Hello, frozen=True):
    """The HELLO of a connection that belongs to a model."""

    signature: dict[str, Any]

    def model(self) -> Signature:
        """Return the model's signature. Raises ProtocolError."""
        try:
            return Signature.from_json(self.signature)
        except UNREADABLE as error:
            raise ProtocolError("bad_payload", f"the HELLO has no valid signature: {error}") from error


class ReportHello(ModelHello, frozen=True):
    """The HELLO of a report connection."""

    total_steps: Count | None = None
    port: Annotated[int, msgspec.Meta(ge=0, lt=1 << 16)] = 0  # The worker's ProcessPort, if it has one.


class Checksums(Message, frozen=True):
    """The checksums of one optimizer group's parameters after a step, by name."""

    step: int
    group: int = msgspec.field(name="pair")
    sums: dict[str, int]


class StepsReport(Message, frozen=True):
    """A message with the steps and values that a worker has measured since its last report."""

    steps: list[ReportedStep] = msgspec.field(name="rows")
    values: ReportedPoints = msgspec.field(name="reported")  # From paceline.report().
    resumed_step: Count = msgspec.field(default=0, name="went_on")
    # The optimizer group, step and parameter name of each non-finite gradient.
    non_finite_gradients: tuple[tuple[Group, Count, str], ...] = msgspec.field(default=(), name="gradients")
    non_finite_weights: tuple[str, ...] = msgspec.field(default=(), name="not_finite")
    checksums: tuple[Checksums, ...] = msgspec.field(default=(), name="weights")
    facts: WorkerFacts | None = None
    samples: ReportedSamples | None = None
    total_steps: Count | None = None  # If it has changed since the HELLO.


class Leave(Message, frozen=True):
    """A worker's last message. `done` means that its replica has nothing left to run."""

    done: bool = False
    steps: Count | None = None  # None in a ring, whose workers cannot end early.


class RingInquiry(Message, frozen=True):
    """The coordinator's question whether a worker waits for the others, or its notice that a ring is broken."""

    progress: bool = False  # The answer must include the number of completed operations.
    broken: int | None = None  # The generation that is broken. This notice gets no answer.


class RingAnswer(Message, frozen=True):
    """A worker's answer to a `RingInquiry`."""

    step: int  # The step in which it waits, or 0.
    completed: int | None = None  # Its reductions and steps so far.
