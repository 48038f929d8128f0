"""For random histories, the parts of a training's account add up, and agree with its list of incidents."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.diagnosis.goodput import Goodput, Loss
from paceline_core.diagnosis.ledger import Stage, account
from paceline_core.story.chronicle import Chronicle
from paceline_core.story.events import FAILED, REPLACED, RESTARTED, Incident
from paceline_core.story.story import tell
from paceline_core.story.timeline import Span, Timeline
from tests.support.seeds import examples

BEGAN = 1000.0
# What happens, after how many steps, for how many seconds, and how many steps a restart repeats.
EVENTS = st.tuples(
    st.sampled_from(["crash", "replacement", "suspension"]), st.integers(10, 60), st.integers(8, 300), st.integers(0, 9)
)


class Training:
    """A training with one step a second, which reports to a ledger and keeps timelines as a control server does."""

    def __init__(self):
        self.now = BEGAN
        self.chronicle = Chronicle(0, BEGAN)
        self.timelines = []
        self.step = 0
        self.start(seconds=20)

    def start(self, seconds):
        self.first_step = self.step
        self.now += seconds
        self.step += 1
        self.began = self.now
        self.spans = [Span(self.now, self.now, self.step, self.step)]
        self.goodput = Goodput(self.now)
        self.goodput.resumed()

    def train(self, steps):
        for _ in range(steps):
            self.now += 1
            self.step += 1
            if self.step % 3 == 0:  # The goodput lags behind the steps.
                self.catch_up()
            self.report()
        self.catch_up()
        self.spans[-1] = Span(self.spans[-1].start, self.now, self.spans[-1].first_step, self.step)

    def catch_up(self):
        self.goodput.trained(self.now, {Loss.STRAGGLER: 0.1, Loss.DATA: 0.2})

    def report(self, outage=0.0):
        progress = AttemptProgress(
            origin=StepOrigin.RESUMED if self.first_step else StepOrigin.NEW,
            first_step=self.first_step,
            resumed_from=self.first_step or None,
            step=self.step,
            seconds=self.now - self.began,
        )
        self.chronicle.book(progress, self.goodput.status(outage), self.now, is_last=False)

    def incident(self, action):
        self.chronicle.add(Incident(self.now + 2, self.chronicle.attempt, "worker-1", action))

    def replacement(self, seconds, _):
        self.incident(REPLACED)
        self.now += seconds
        self.step += 1
        self.spans.append(Span(self.now, self.now, self.step, self.step))
        self.report(outage=seconds)  # One worker has reported the step, but not all.
        self.goodput.trained(self.now, {Loss.RESTART: 1.0})

    def crash(self, seconds, repeated):
        self.incident(RESTARTED)
        self.end_attempt()
        self.chronicle.begin_attempt(self.chronicle.attempt + 1, self.now + 2)
        self.step -= repeated
        self.start(seconds)

    def suspension(self, seconds, _):
        self.end_attempt()
        for stage, later in ((Stage.SUSPENDED, 2), (Stage.PENDING, seconds)):
            self.now += later
            self.chronicle.ledger = account(self.chronicle.ledger, stage, self.now)
        self.chronicle.begin_attempt(self.chronicle.attempt + 1, self.now)
        self.start(seconds=15)

    def end_attempt(self):
        self.timelines.append(Timeline(self.chronicle.attempt, self.began - 1, self.now, True, tuple(self.spans)))


@settings(max_examples=examples(60), deadline=None)
@given(st.lists(EVENTS, max_size=6), st.booleans())
def test_parts_add_up_and_restarts_cost_what_the_incidents_say(history, fails):
    training = Training()
    for event, steps, seconds, repeated in history:
        training.train(steps)
        getattr(training, event)(seconds, repeated)
    training.train(20)
    if fails:
        training.incident(FAILED)
    training.end_attempt()
    ended = training.now + 30
    training.chronicle.stop(ended, fails)
    events = training.chronicle.events
    story = tell("test", replace(events, ended=ended, result="Failed" if fails else "Succeeded"), training.timelines)
    spent = story.goodput
    assert spent.productive + sum(spent.lost.values()) + spent.suspended_seconds == pytest.approx(ended - BEGAN)
    assert spent.suspended_seconds == sum(seconds for event, _, seconds, _ in history if event == "suspension")
    assert len(story.costs) == sum(event != "suspension" for event, *_ in history) + fails
    lost = spent.lost.get("restart", 0) + spent.lost.get("rework", 0)
    assert lost == pytest.approx(sum(cost.seconds for cost in story.costs), abs=0.1)
