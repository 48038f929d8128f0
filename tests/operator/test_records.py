"""The operator chooses the location of a training's record, tells the pods, and shows its state in the status."""

import asyncio
from dataclasses import replace

import msgspec
import pytest

from paceline_core.lifecycle import in_place
from paceline_core.lifecycle.in_place import RecordState, Report
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest.record_policy import CONDITION, SCRATCH, RecordSettings
from paceline_core.story.events import Events
from paceline_operator import settings
from paceline_operator.objects import pods
from paceline_operator.objects.pods import PodBuilder, Subject
from paceline_operator.objects.records import RecordDefaults
from tests.operator.api import KEY, Operator, run, running
from tests.operator.builders import a_spec
from tests.operator.test_pod_links import linking
from tests.support.operator_pods import environment

CHECKPOINT = {"everySteps": 1, "to": "s3://saved"}
DEFAULTS = RecordDefaults("s3://all/")


def subject_of(raw, defaults=None, status=None):
    metadata = {"name": "digits", "namespace": "team", "uid": "u"}
    resource = {"apiVersion": "paceline.dev/v1alpha1", "kind": "DistributedTraining", "metadata": metadata, "spec": raw}
    return Subject.of(resource | {"status": status or {}}, defaults)


def settings_of(subject, role):
    name = "trainer" if role is Role.WORKER else "server"
    return RecordSettings.from_environment(environment(PodBuilder(subject, role, 0).pod(0), name))


def with_volume(raw):
    pod = raw["workers"]["template"]["spec"]
    pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    pod["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    return raw


@pytest.mark.parametrize(
    ("spec", "defaults", "location"),
    [
        (
            {"record": {"to": "gs://own/$(X)"}, "results": {"to": "s3://kept"}},
            DEFAULTS,
            "gs://own/$(X)/digits/record/u",
        ),
        ({"results": {"to": "s3://kept"}, "checkpoint": CHECKPOINT}, DEFAULTS, "s3://kept/digits/record/u"),
        ({"results": {}, "checkpoint": CHECKPOINT}, DEFAULTS, "s3://saved/digits/record/u"),
        ({}, DEFAULTS, "s3://all/team/digits/record/u"),
        ({}, RecordDefaults("/not/mounted"), None),
        ({}, None, None),
    ],
)
def test_location_of_the_record(spec, defaults, location):
    subject = subject_of(a_spec(**spec), defaults)
    assert [(found := settings_of(subject, role)) and found.location for role in (Role.WORKER, Role.SERVER)] == [
        location
    ] * 2
    variables = environment(PodBuilder(subject, Role.WORKER, 0).pod(0))
    assert "$(" not in variables.get("PACELINE_RECORD", "")


def test_new_defaults_do_not_move_a_record_and_a_training_chooses_its_own_logs():
    first = subject_of(a_spec(), RecordDefaults("s3://old", logs=False)).record
    assert subject_of(a_spec(), DEFAULTS, {"record": first.to_status()}).record == first
    assert subject_of(a_spec(record={"logs": True}), RecordDefaults("s3://old", logs=False)).record.settings.logs
    with pytest.raises(ValueError, match="RECORD_TO is 'bucket'"):
        settings.read({"PACELINE_OPERATOR_RECORD_TO": "bucket"})


def test_folder_must_be_mounted_by_the_workers_and_servers_without_it_store_nothing():
    (problem,) = pods.problems(subject_of(a_spec(record={"to": "/data/runs"})))
    assert problem.startswith("spec.record.to: /data/runs is on no volume of the workers")
    subject = subject_of(with_volume(a_spec(record={"to": "/data/runs"})))
    assert pods.problems(subject) == []
    assert [settings_of(subject, role).location for role in (Role.WORKER, Role.SERVER)] == [
        "/data/runs/digits/record/u",
        "",
    ]


def test_coordinator_of_a_command_needs_no_storage():
    raw = with_volume(a_spec(strategy="AllReduce", record={"to": "/data/runs"}))
    raw["workers"]["launcher"] = "Command"
    subject = subject_of(raw)
    variables = environment(PodBuilder(subject, Role.COORDINATOR, 0).pod(0), "server")
    assert (subject.record.unmounted, variables["PACELINE_REPORT"], "PACELINE_RECORD" in variables) == (
        {},
        SCRATCH,
        False,
    )


@pytest.mark.parametrize("strategy", ["InPlace", "Recreate"])
def test_witnesses_get_the_events_and_the_status_shows_a_delay(monkeypatch, strategy):
    received = {}
    writers = {}

    async def test(api, client):
        api.create(runPolicy={"backoffLimit": 0, "restartStrategy": strategy})
        operator = Operator(client, replace(settings.OperatorConfig(), record=DEFAULTS))
        await running(api, operator)
        names = {pod["metadata"]["uid"]: name.removeprefix(f"{KEY.name}-") for name, pod in api.pods.items()}
        assert in_place.ADDRESS in environment(api.pods["digits-worker-0"])

        def report(name, **state):  # worker-1 writes no record.
            record = None if name == "worker-1" else RecordState(**state)
            writers[name].write(Report(attempt=0, record=record, takes_events=bool(record)).to_text().encode() + b"\n")

        async def handle(reader, writer):
            name = names[(await reader.readline()).decode().strip()]
            writers[name] = writer
            report(name)
            while line := await reader.readline():
                if line.startswith(in_place.EVENTS):
                    received[name] = msgspec.json.decode(line.removeprefix(in_place.EVENTS), type=Events)
            writer.close()

        def condition():
            return next(each for each in api.status()["conditions"] if each["type"] == CONDITION)

        async def until(holds):
            async with asyncio.timeout(60):
                while not holds():
                    await operator.reconcile(1)
                    await asyncio.sleep(0.02)

        async with linking(operator, handle, monkeypatch):
            assert condition()["status"] == "Unknown"
            await until(lambda: condition()["status"] == "True" and len(received) == 2)
            report("ps-0", behind_seconds=95, problem="the disk is full")
            await until(lambda: condition()["status"] == "False")
            assert condition()["message"] == (
                "the record of ps-0 is at least 95 s behind, which does not affect the training: the disk is full"
            )
            assert api.status()["phase"] == "Running"
            api.end("digits-worker-1", code=7)
            await until(lambda: received["worker-0"].result)
        (incident,) = received["worker-0"].incidents
        assert (incident.replica, incident.action, received["worker-0"].result) == ("worker-1", "fail", "Failed")
        assert "worker-1" not in received
        assert api.status()["record"]["location"].startswith(f"s3://all/{KEY.namespace}/digits/record/")

    run(test)
