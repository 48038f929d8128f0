"""A termination message fits its container's share of the pod's 12 KiB, so the operator reads it whole."""

import pytest

from paceline.diagnosis.probe import failure
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import Role
from paceline_operator.inputs.termination_message import details
from paceline_operator.objects.pods import PodBuilder
from tests.operator.builders import a_spec, a_subject

LONG = 'a "quoted", {braced} \\ \N{SNOWMAN}\n' * 200


@pytest.fixture(params=[0, 2, 20])
def kept(request, monkeypatch, tmp_path):
    """Return a function that reads the message in a pod with this many sidecars, and three from webhooks."""
    raw = a_spec()
    sidecars = [{"name": f"sidecar-{number}", "image": "sidecar"} for number in range(request.param)]
    raw["workers"]["template"]["spec"]["containers"] += sidecars
    containers = PodBuilder(a_subject(raw), Role.WORKER, 0).pod(0)["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in containers[0]["env"]}
    monkeypatch.setenv(failure.KEPT_BYTES_VARIABLE, variables[failure.KEPT_BYTES_VARIABLE])
    return lambda: details((tmp_path / "log").read_text()[: 12 * 1024 // (len(containers) + 3)])


def test_failure_keeps_its_key_fields(kept, tmp_path):
    failure.write(PeerLost(LONG), tmp_path / "log", {"checkpoint": {"step": 120}, "progress": {"saves": LONG}})
    fields = kept()
    assert (fields["kind"], fields["victim"], fields["checkpoint"]["step"]) == ("PeerLost", True, 120)
    assert fields["message"].startswith(LONG[:100])


def test_summary_keeps_its_short_fields_and_the_outcome_of_the_results(kept, tmp_path):
    summary = {"step": 1234, "done": "0-15", "reported": {"a": 1.25}}
    failure.write_summary(summary | {"health": [LONG], "findings": [LONG]}, tmp_path / "log")
    failure.write_results("Saved", tmp_path / "log")
    assert kept() == {"results": "Saved", "summary": summary | {"findings": []}}


def test_last_progress_keeps_its_short_fields(kept, tmp_path):
    failure.write_unless_failed({"step": 7, "progress": LONG}, tmp_path / "log")
    assert kept() == {"step": 7}


@pytest.mark.parametrize("text", ["", "Traceback", "[1]", '{"loss": 1, "a', '{"kind": ' + "[" * 100_000], ids=range(5))
def test_unrecognized_message_has_no_details(text):
    assert details(text) == {}
