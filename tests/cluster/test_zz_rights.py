"""Runs last, to check that the operator used exactly the RBAC rights it has during the other tests."""

import os

import pytest

from tests.cluster import audit
from tests.cluster.conftest import OWN_ONLY
from tests.support.charts_chart import render

pytestmark = [pytest.mark.slow, pytest.mark.exclusive, OWN_ONLY]
ACCOUNT = "system:serviceaccount:paceline-system:paceline"


def test_no_rbac_right_is_missing(cluster: None) -> None:
    used, forbidden = audit.asked(ACCOUNT, render())
    # Admission refuses these whatever the rights are. The last two are a LimitRange's and a quota's answers.
    meant = ("PriorityClass with name", "because it is being terminated", " per Container is ", "failed quota")
    missing = [m for m in forbidden if not any(words in m for words in meant)]
    assert missing == []
    assert used - audit.granted(render()) == set()


def test_no_rbac_right_is_unused(cluster: None) -> None:
    used, _ = audit.asked(ACCOUNT, render())
    if ("", "events", "list") not in used and "CI" not in os.environ:
        pytest.skip("only after all other tests of the cluster, which use every right")
    # Only an admission plugin checks these, so no request shows them.
    assert audit.granted(render()) - used == {
        ("paceline.dev", "distributedtrainings/finalizers", "update"),
        ("kueue.x-k8s.io", "workloads/finalizers", "update"),
    }
