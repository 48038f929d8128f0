"""The state in a script's attributes is restored in a new process's objects, or is reported as not restorable."""

import io
import random
from collections import defaultdict, deque

import numpy
import pytest
import torch

from paceline.keep_progress.script_state import ScriptState

CPU = torch.device("cpu")


class Callback:
    def __init__(self):
        self.count = 0
        self.average = torch.zeros(3)
        self.recent = deque(maxlen=2)
        self.by_mode = {"train": defaultdict(list)}
        self.scores = numpy.zeros(2)
        self.chance = random.Random(0)
        self.folder = "first"
        self.start_time = 0.0
        self.file = None
        self.is_open = False


def state_of(callback, model=None):
    model = model or torch.nn.Sequential(torch.nn.Dropout(0.1))
    return ScriptState([callback], {"model": model}, model)


def stored(state):
    file = io.BytesIO()
    torch.save(state.state_dict(), file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def test_changed_values_return_in_the_scripts_own_containers():
    first, model = Callback(), torch.nn.Sequential(torch.nn.Dropout(0.1))
    state = state_of(first, model)
    first.count, first.best, first.start_time, model[0].p = 3, numpy.float32(0.5), 99.0, 0.4
    first.average += 1
    first.recent.extend([1, 2])
    first.by_mode["train"]["loss"].append(0.25)
    first.scores[1] = 7
    first.chance.random()
    model[0]._hooks_installed = True  # A library's flag for something that a new process lacks.

    second, model = Callback(), torch.nn.Sequential(torch.nn.Dropout(0.1))
    second.folder = "second"
    average = second.average
    state_of(second, model).load_state_dict(stored(state), CPU)
    second.recent.append(3)
    assert (second.count, second.best, list(second.recent), second.scores.tolist()) == (3, 0.5, [2, 3], [0, 7])
    assert (average.tolist(), second.chance.random(), model[0].p) == ([1, 1, 1], first.chance.random(), 0.4)
    assert (second.by_mode["train"]["loss"], second.by_mode["train"]["other"]) == ([0.25], [])
    assert (second.folder, second.start_time, hasattr(model[0], "_hooks_installed")) == ("second", 0.0, False)


def test_value_that_changed_before_an_earlier_restart_is_saved_again():
    first, second, third = Callback(), Callback(), Callback()
    states = state_of(first), state_of(second), state_of(third)
    first.count = 3
    states[1].load_state_dict(stored(states[0]), CPU)
    states[2].load_state_dict(stored(states[1]), CPU)
    assert third.count == 3


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"file": io.StringIO()}, ""),
        ({"file": io.StringIO(), "is_open": True}, "Callback.file was created during the training"),
        ({"teacher": torch.nn.Linear(1, 1)}, "Callback.teacher was created during the training"),
    ],
)
def test_object_that_a_restart_would_lack_is_a_problem(change, problem):
    callback = Callback()
    state = state_of(callback)
    vars(callback).update(change)
    assert state.problem().partition(",")[0] == problem


def test_large_tensor_that_a_restart_creates_differently_is_noticed():
    first, second = Callback(), Callback()
    first.reference, second.reference = torch.zeros(1 << 16), torch.ones(1 << 16)
    with pytest.raises(ValueError, match=r"Callback\.reference differs"):
        state_of(second).load_state_dict(stored(state_of(first)), CPU)


def test_dict_that_gets_an_object_of_a_library_keeps_its_other_values():
    first, second = Callback(), Callback()
    for each in (first, second):
        each.by_mode["eval"] = defaultdict(list)
    state = state_of(first)
    first.by_mode["train"]["meter"] = object()
    first.by_mode["eval"]["loss"].append(0.5)
    assert state.problem() == ""
    state_of(second).load_state_dict(stored(state), CPU)
    assert (second.by_mode["eval"], second.by_mode["eval"]["other"]) == ({"loss": [0.5], "other": []}, [])


def test_reference_model_that_a_callback_updates_is_restored():
    class Synchronizer:
        """Like TRL's callback for `sync_ref_model`, it holds a frozen model that no checkpoint has."""

        def __init__(self):
            torch.manual_seed(0)
            self.ref_model = torch.nn.Linear(256, 256).requires_grad_(False)

    first, second = Synchronizer(), Synchronizer()
    state = state_of(first)
    first.ref_model.weight.data.mul_(0.4).add_(1.0, alpha=0.6)
    state_of(second).load_state_dict(stored(state), CPU)
    assert torch.equal(second.ref_model.weight, first.ref_model.weight)


@pytest.mark.parametrize(("is_branch", "weights"), [(False, [1, 2]), (True, [1, 9])])
def test_branch_keeps_its_own_value_of_a_tensor_that_never_changed(is_branch, weights):
    first, resumed, last = Callback(), Callback(), Callback()
    first.weights, resumed.weights, last.weights = (torch.tensor([1, each]) for each in (2, 2, 9))
    state, resumed_state = state_of(first), state_of(resumed)
    first.average += 1
    resumed_state.load_state_dict(stored(state), CPU)
    state_of(last).load_state_dict(stored(resumed_state), CPU, is_branch)
    assert (last.weights.tolist(), last.average.tolist()) == (weights, [1, 1, 1])
