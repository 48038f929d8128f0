"""The coordinator combines the records of pods that number their groups of ranks by themselves."""

from dataclasses import replace

import pytest

from paceline.diagnosis.observe.ends import CommandEnd
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.telemetry import metrics
from paceline.launch.command.measured_job import MeasuredJob
from paceline.launch.ranks.pod_logs import Group, RankRecord
from paceline_core.diagnosis.measurements import ScriptSetup, WorkerFacts
from paceline_core.diagnosis.time_spent import TimeSpent
from paceline_core.errors import ProtocolError
from paceline_core.failures import separate_groups
from paceline_core.failures.states import ProcessEnd
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.spec import Level, TrainingSpec
from tests.support.observed_jobs import record
from tests.support.runs import command_manifest


@pytest.fixture
def job():
    spec = TrainingSpec.model_validate(command_manifest(["torchrun"])["spec"])
    launch = ProcessSettings(Role.COORDINATOR, 0, "test", "0" * 32, spec, ("127.0.0.1:1",))
    return MeasuredJob(launch, metrics.of_server("test", 0, Level.DETAILED))


def train(job, pod, number, ranks, size, steps):
    for rank in ranks:
        job.add(pod, RankRecord(Group(number, size), rank, record(rank, range(1, steps + 1))))


def end(job, pod, number, ranks, size, how=None):
    for rank in ranks:
        job.add(pod, RankRecord(Group(number, size), rank, LogEntry(is_last=True, end=how)))


def shown(job):
    job.poll()
    status = job.status(is_finished=False)
    return status.ranks, [(worker.pod, worker.step) for worker in status.workers]


def test_status_counts_the_ranks_that_the_launcher_has_started(job):
    assert shown(job)[0] == 0
    train(job, 0, 1, [0, 1, 2], 5, steps=4)
    assert shown(job) == (3, [(0, 4)] * 3 + [(None, 0)] * 2)
    train(job, 1, 1, [3, 4], 5, steps=4)
    assert shown(job) == (5, [(0, 4)] * 3 + [(1, 4)] * 2)
    assert job.status(is_finished=False).version == 4


def test_late_records_of_restarted_ranks_do_not_join_the_next_start(job):
    train(job, 0, 1, [0], 2, steps=9)
    train(job, 1, 4, [1], 2, steps=9)
    train(job, 0, 2, [0], 2, steps=2)
    end(job, 1, 4, [1], 2, ProcessEnd(1, "KeyError"))
    train(job, 1, 5, [1], 2, steps=2)
    assert shown(job) == (2, [(0, 2), (1, 2)])
    assert job.statistics.ended == {}


def test_pods_records_are_kept_when_another_pod_starts_its_next_program(job):
    train(job, 0, 1, [0], 1, steps=9)
    end(job, 0, 1, [0], 1)
    train(job, 1, 1, [1], 2, steps=3)
    train(job, 0, 2, [0], 2, steps=3)
    assert shown(job) == (2, [(0, 3), (1, 3)])


def test_training_counts_if_the_last_program_only_evaluates(job):
    for number, steps in ((1, 6), (2, 0)):
        for pod in range(2):
            train(job, pod, number, [pod], 2, steps)
    for pod in range(2):
        job.add_end(pod, CommandEnd(0))
    job.end()
    assert shown(job) == (2, [(0, 6), (1, 6)])


@pytest.mark.parametrize(
    ("variables", "modules", "cure"),
    [
        (["CROSS_SIZE"], ["llamafactory"], "deepspeed --hostfile=$(PACELINE_HOSTFILE) --no_ssh"),
        (["TORCHELASTIC_RUN_ID"], ["llamafactory"], "NNODES=$(PET_NNODES), NODE_RANK=$(RANK)"),
        (["TORCHELASTIC_RUN_ID", "ACCELERATE_DYNAMO_MODE"], [], "--machine_rank=$(RANK)"),
        (["TORCHELASTIC_RUN_ID"], [], "remove --standalone"),
        ([], [], "from the PET_* variables"),
    ],
)
def test_pods_that_each_have_rank_0_get_the_command_for_their_launcher(job, variables, modules, cure):
    facts = WorkerFacts(script=ScriptSetup(launcher=separate_groups.launcher_of(variables, modules)))
    for pod in range(2):
        job.add(pod, RankRecord(Group(1, 1), 0, replace(record(0, range(1, 4)), facts=facts)))
    warning = job.status(is_finished=False).launcher_warning
    assert warning.reason == "RanksApart"
    assert warning.message.startswith("the pods worker-0 and worker-1 have not joined one process group")
    assert cure in warning.message


@pytest.mark.parametrize(
    ("has_last_record", "notes", "step", "is_complete"),
    [(True, {}, 4, True), (False, {0: 9, 1: 10}, 9, True), (False, {}, 4, False)],
    ids=["raises", "is killed in a group", "is killed without a group"],
)
def test_last_step_is_certain_only_with_a_whole_log_or_a_note(job, has_last_record, notes, step, is_complete):
    train(job, 0, 1, [0], 1, steps=4)
    if has_last_record:
        end(job, 0, 1, [0], 1)
    job.add_end(0, CommandEnd(1, steps=notes))
    report = TimeSpent.of(job.status(is_finished=True), None)
    assert (report.progress.step, report.is_complete) == (step, is_complete)


def test_failure_in_one_pod_is_distinguished_from_its_victim_in_another(job):
    for pod in range(2):
        train(job, pod, 1, [pod], 2, steps=3)
    end(job, 0, 1, [0], 2, ProcessEnd(1, "RuntimeError", is_victim=True))
    end(job, 1, 1, [1], 2, ProcessEnd(1, "KeyError", "train.py:8"))
    job.add_end(0, CommandEnd(1))
    explanation = job.explanation()
    assert (explanation.workers, explanation.victims, explanation.line) == ((1,), (0,), "train.py:8")


@pytest.mark.parametrize(("rank", "size"), [(2, 2), (0, 1_000_000)])
def test_impossible_group_is_refused(job, rank, size):
    with pytest.raises(ProtocolError):
        train(job, 0, 1, [rank], size, steps=1)
    assert shown(job)[0] == 0
