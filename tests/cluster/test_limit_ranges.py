"""The servers' default requests give way to a namespace's LimitRange."""

import pytest

from tests.cluster.conftest import training, wait_for

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("limits", "memory"),
    [
        pytest.param({"max": {"memory": "4Gi"}}, "512Mi", id="they fit"),
        pytest.param({"min": {"memory": "1Gi"}}, "1Gi", id="below the minimum"),
        pytest.param({"default": {"memory": "300Mi"}}, "300Mi", id="above the default limit"),
        pytest.param({"default": {"memory": "4Gi"}, "maxLimitRequestRatio": {"memory": 2}}, "4Gi", id="ratio"),
    ],
)
def test_server_requests_adapt_to_a_limit_range(trainings, limits, memory):
    spec = {"limits": [{"type": "Container", **limits}]}
    trainings.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "limits"}, "spec": spec})
    manifest = training("limited", ["sleep", "300"])
    manifest["spec"]["workers"]["template"]["spec"]["schedulerName"] = "nobody"  # The pods need not run.
    trainings.apply(manifest)
    (server,) = wait_for(lambda: trainings.pods("limited", "ps"), "the server's pod")
    assert server["spec"]["containers"][0]["resources"]["requests"]["memory"] == memory
