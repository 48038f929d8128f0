"""A script's own clipping applies to the mean gradient on parameter servers, or is refused."""

import math

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_  # As a script imports it, before paceline.distribute().

from paceline_core.errors import UsageError
from tests.support.together import together

GRADIENTS = torch.tensor([[6.0, 0.0], [0.0, 8.0]])  # Their mean has the norm 5.


def trained(folder, clip, workers=2, **settings):
    """Return each worker's weights after one step from zero, and what `clip` has returned there."""

    def script(worker):
        model = nn.ParameterList(nn.Parameter(torch.zeros(1)) for _ in range(2))
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        worker.distribute(model, optimizer)
        torch.cat([*model]).dot(GRADIENTS[worker.rank]).backward()
        returned = clip(model)
        optimizer.step()
        return [each.item() for each in model], returned

    return together(script, folder, workers, **settings)


@pytest.mark.parametrize(("limit", "expected"), [(1.0, [-0.6, -0.8]), (5.5, [-3.0, -4.0]), (math.inf, [-3.0, -4.0])])
def test_clip_grad_norm_clips_the_mean_gradient(tmp_path, caplog, limit, expected):
    found = trained(tmp_path, lambda model: clip_grad_norm_(model.parameters(), max_norm=limit), shards=2)
    assert found == [(pytest.approx(expected), 6.0), (pytest.approx(expected), 8.0)]
    assert not caplog.records


def test_clipping_twice_before_a_step_gets_a_warning(tmp_path, caplog):
    trained(tmp_path, lambda model: [clip_grad_norm_(model.parameters(), 1.0) for _ in range(2)])
    assert "clip once, after the last backward pass" in caplog.text


OTHER_KINDS = {
    "exactly one optimizer": lambda model: clip_grad_norm_(model[0], 1.0),
    "norm_type=inf": lambda model: clip_grad_norm_(model.parameters(), 1.0, "inf"),
    "clip_grad_value_": lambda model: nn.utils.clip_grad_value_(model.parameters(), 1.0),
    "clip_grads_with_norm_": lambda model: nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, torch.tensor(6.0)),
}


@pytest.mark.parametrize("kind", OTHER_KINDS)
def test_other_clipping_is_refused_unless_the_worker_has_the_whole_gradient(tmp_path, kind):
    [(weights, _)] = trained(tmp_path, OTHER_KINDS[kind], workers=1)
    assert weights == pytest.approx([-1.0, 0.0])
    with pytest.raises(UsageError, match=f"{kind}.* set gradients.maxNorm"):
        trained(tmp_path, OTHER_KINDS[kind])


def test_model_that_is_not_distributed_is_clipped_as_usual(tmp_path):
    def clip(_):
        own = nn.Parameter(torch.zeros(1))
        (3 * own).sum().backward()
        clip_grad_norm_(own, 1.0)
        return own.grad.item()

    assert [returned for _, returned in trained(tmp_path, clip)] == pytest.approx([1.0, 1.0])
