"""paceline.state with dicts, dataclasses and random generators."""

import math
import random
from dataclasses import dataclass, field

import numpy as np
import pytest
import torch

from paceline_core.errors import UsageError
from tests.support.trainer.resume_data_position import Counter, Script, shuffled
from tests.support.trainer.sampling import no_counting_for_others  # noqa: F401 - a fixture


@dataclass
class Best:
    loss: float = math.inf
    name: str = ""
    weights: dict = field(default_factory=dict)


@dataclass(frozen=True)
class Frozen:
    count: int = 0


def train(script):
    best = Best()
    counts = {"batches": 0}
    generators = {
        "torch_generator": torch.Generator().manual_seed(1),
        "python_generator": random.Random(1),
        "numpy_generator": np.random.default_rng(1),
        "legacy_generator": np.random.RandomState(1),
    }
    script.state(best=best, counts=counts, **generators)
    batches = script.shard(shuffled())
    for epoch in batches.epochs(3):
        for (x,) in batches:
            first, *others = generators.values()
            script.step(x, torch.rand(1, generator=first), torch.tensor([other.random() for other in others]))
            counts["batches"] += 1
        if epoch + 1.0 < best.loss:
            best.loss = epoch + 1.0
            best.name = f"epoch {epoch}"
            best.weights = {"bias": torch.full((1,), float(counts["batches"]))}
    return best, counts


def test_plain_state_resumes_after_any_step():
    whole = Script(0, {}, b"", tuple(range(1, 13)))
    expected = Best(1.0, "epoch 0", {"bias": torch.tensor([4.0])}), {"batches": 12}
    assert train(whole) == expected
    assert len(whole.states) == 12
    for step, state in whole.states.items():
        resumed = Script(0, {}, state, ())
        assert train(resumed) == expected, step
        assert resumed.seen == whole.seen[step:], step


def test_loss_with_grad_fn_can_be_saved():
    script = Script(0, {}, b"", ())
    loss = torch.ones(1, requires_grad=True) * 2
    script.state(totals={"loss": loss, "history": [loss]})
    assert script.script_state.data_states() == {"totals": {"loss": loss, "history": [loss]}}


def test_restore_does_not_overwrite_shared_tensors():
    parameter = torch.zeros(2)
    best = {"weights": parameter, "added later": 1}
    script = Script(0, {}, b"", ())
    script.state(best=best)
    script.script_state.load({"best": {"weights": torch.ones(2)}})
    assert parameter.tolist() == [0, 0]
    assert best["weights"].tolist() == [1, 1]
    assert best["added later"] == 1


@pytest.mark.parametrize(
    ("make", "is_replayable"),
    [
        (lambda _: {"loss": 1.0}, False),
        (lambda _: Counter(), False),
        (lambda _: torch.nn.Linear(1, 1), False),
        (lambda _: torch.amp.GradScaler("cpu"), False),
        (torch.optim.lr_scheduler.ReduceLROnPlateau, False),
        (torch.optim.lr_scheduler.LinearLR, True),
        (lambda _: torch.amp.GradScaler("cpu", enabled=False), True),
        (lambda _: torch.Generator(), True),
    ],
)
def test_replay_is_allowed_only_for_state_that_cannot_depend_on_the_weights(make, is_replayable):
    script = Script(0, {}, b"", ())
    script.state(value=make(script.optimizer))
    assert (script.script_state.replay_obstacle(checks_scale=False) is None) == is_replayable


@pytest.mark.parametrize(
    ("value", "cure"),
    [
        (0.5, "keep the value in a dict or a dataclass"),
        (Best, "keep the value in a dict or a dataclass"),
        (Frozen(), "remove frozen=True"),
        ({"seen": {1}}, r"best\['seen'\]: a set cannot be saved"),
    ],
)
def test_unrestorable_value_is_refused(value, cure):
    with pytest.raises(UsageError, match=cure):
        Script(0, {}, b"", ()).state(best=value)
