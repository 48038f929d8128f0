"""Extra saves shorten a crash's loss, and never change or harm the job."""

import os
from pathlib import Path

import pytest
import torch

from paceline.keep_progress import save_schedule, saves
from paceline.keep_progress.extra_saves import checkpoint_bytes
from paceline.keep_progress.save_schedule import DIRECT, NO_MEMORY, NO_VOLUME, Room, SaveCost
from paceline_core.lifecycle.launch import LIMITED_DISK, Role
from paceline_core.spec import TrainingSpec
from tests.operator.builders import a_spec, a_subject, built_pod
from tests.trainer.keep_progress.test_exact_resume import job, outcomes

GB = 1e9
EXTRA = "extra saves, no saves"
# Each job, and the steps that its incidents repeat. A save follows its step, so a crash in step 9 repeats that one.
CRASHES = {
    "trainer": (job("trainer", f"{EXTRA}, average, augmented", ("crash", 4), ("crash", 9)), 2),
    "trainer-two-ranks": (job("trainer", f"{EXTRA}, augmented", ("copy", 4), ("crash", 9), ranks=2), 2),
    "trainer-write": (job("trainer", EXTRA, ("write", 4)), None),
    "fsdp2": (job("trainer", f"{EXTRA}, fsdp", ("crash", 4), ("copy", 9), ranks=2), 2),
    "lightning": (job("lightning", f"{EXTRA}, augmented, plateau", ("crash", 4), ("copy", 9)), 2),
    "lightning-two-ranks": (job("lightning", f"{EXTRA}, average", ("crash", 9), ranks=2), 1),
    "directly": (job("trainer", EXTRA, ("crash", 9)) | {"staging": []}, 1),
    "stop during a write": (job("trainer", "extra saves, slow volume", ("stop", 4), ("stop", 8)), 0),
    "two errors in one step": (job("trainer", EXTRA, ("error", 9), ("error", 9)), 3),
    "infinite weights": (job("trainer", f"{EXTRA}, poison", ("crash", 9)), 3),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CRASHES)
def test_crash_repeats_only_the_steps_since_the_last_extra_save(tmp_path, name):
    described, repeated = CRASHES[name]
    ((control, kept),) = outcomes(tmp_path, [described])
    assert (len(kept["codes"]), kept["rejected"], kept["staged"]) == (len(described["incidents"]) + 1, [], [])
    assert ["has failed twice after step 8" in each for each in kept["warnings"]] == [True] * ("errors" in name)
    # The next step may begin before the thread that writes is killed.
    assert len(kept["steps"]) - len(control["steps"]) in ((1, 2) if repeated is None else (repeated,))


@pytest.mark.slow
def test_save_that_cannot_be_stored_costs_only_itself(tmp_path):
    ((control, kept),) = outcomes(tmp_path, [job("trainer", f"{EXTRA}, failing volume", ("stop", 9))])
    assert (kept["extra saves"], kept["steps"], kept["warnings"]) == (0, control["steps"], [])
    assert "an extra save is discarded, because it cannot be stored" in kept["log"]


@pytest.mark.slow
def test_write_error_on_one_rank_leaves_no_other_in_a_collective(tmp_path):
    ((control, kept),) = outcomes(tmp_path, [job("trainer", f"{EXTRA}, fsdp, full staging", ranks=2)])
    assert (kept["extra saves"], kept["steps"]) == (0, control["steps"])
    assert "an extra save is discarded" in kept["log"]


def test_lazy_parameter_has_no_size():
    model = torch.nn.Sequential(torch.nn.Linear(3, 1), torch.nn.LazyLinear(1))
    assert checkpoint_bytes(model, is_own_shard=True) == checkpoint_bytes(model) == 4 * 16


def test_extra_saves_keep_the_scripts_newest_checkpoint_usable(tmp_path):
    (tmp_path / "own.pt").write_text("weights")
    for step in (5, 6, 7, 8):
        folder = tmp_path / "call" / f"{step}-a-{step:06}"
        folder.mkdir(parents=True)
        saves.part_of(folder, 0).write_text("part")
        saves.commit(folder, step, False, tmp_path / "own.pt" if step == 5 else folder, [], is_extra=step > 5)
    assert [each.record.step for each in saves.of_call(tmp_path / "call")] == [8, 7, 5]


def with_tmpfs(folder, megabytes):
    folder.mkdir()
    return ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size={megabytes}m none {folder} && exec "$@"', "sh"]


@pytest.mark.cluster
def test_job_trains_to_the_end_on_a_nearly_full_volume(tmp_path):
    described = job("trainer", f"{EXTRA}, large", ("stop", 9)) | {"volume": str(tmp_path / "volume")}
    ((control, kept),) = outcomes(tmp_path, [described], with_tmpfs(tmp_path / "volume", 250))
    assert (kept["extra saves"], kept["steps"]) == (0, control["steps"])
    assert NO_VOLUME in kept["log"]


@pytest.fixture
def memory_group():
    is_unified = Path("/sys/fs/cgroup/cgroup.controllers").exists()
    group = Path("/sys/fs/cgroup", "" if is_unified else "memory", f"paceline-test-{os.getpid()}")
    group.mkdir()
    (group / ("memory.max" if is_unified else "memory.limit_in_bytes")).write_text(str(200 << 20))
    yield group
    group.rmdir()


@pytest.mark.cluster
def test_job_trains_to_the_end_with_a_tight_memory_limit(tmp_path, memory_group):
    """From its first step on, the job may allocate twice the size of its checkpoint, so it stages on the disk."""
    described = job("trainer", f"{EXTRA}, large, tight memory", ("write", 3))
    described["staging"] = [str(tmp_path / "memory"), str(tmp_path)]
    prefix = with_tmpfs(tmp_path / "memory", 1000)
    ((control, kept),) = outcomes(tmp_path, [described], prefix, {"MEMORY_GROUP": str(memory_group)})
    assert (len(kept["codes"]), kept["extra saves"] > 0) == (2, True), kept["log"]
    assert len(kept["steps"]) <= len(control["steps"]) + 2


@pytest.mark.parametrize(
    ("costs", "size", "is_staged", "seconds"),
    [
        ([], 1e6, True, 30),
        ([], 15 * GB, True, 1000),
        ([], 2 * GB, False, 1000),
        ([SaveCost(2, 10)], 1.5 * GB, True, 100),
        ([SaveCost(0.5, 10)], 1.5 * GB, True, 50),
        ([SaveCost(3, 10), SaveCost(2, 10)], 1.5 * GB, True, 200),
        ([SaveCost(0.1, 50)], GB, True, 200),
        ([SaveCost(9, 1), SaveCost(1, 1), SaveCost(5, 1), SaveCost(1, 1)], GB, True, 100),
    ],
)
def test_interval_keeps_to_the_budgets_of_time_and_storage(costs, size, is_staged, seconds):
    assert save_schedule.interval(costs, size, is_staged) == pytest.approx(seconds)


def machine(memory=10, shared_memory=10, disk=10, volume=10):
    return Room(memory * GB, volume * GB, [("shm", shared_memory * GB, True), ("disk", disk * GB, False)])


@pytest.mark.parametrize(
    ("other", "folder", "obstacle"),
    [
        (machine(), "shm", ""),
        (machine(memory=3), "disk", ""),
        (machine(shared_memory=1.5), "disk", ""),
        (machine(memory=2, disk=1.5), DIRECT, ""),
        (machine(memory=1), "disk", NO_MEMORY),
        (machine(volume=2.5), "shm", NO_VOLUME),
    ],
)
def test_machine_with_the_least_room_decides(other, folder, obstacle):
    rooms = [machine(), other]
    assert (save_schedule.staging_folder(rooms, GB), save_schedule.obstacle(rooms, GB, False)) == (folder, obstacle)


@pytest.mark.parametrize(
    ("limits", "folder", "is_limited"),
    [
        ({}, {"medium": "Memory", "sizeLimit": "1Gi"}, False),
        ({}, {"sizeLimit": "1Gi"}, True),
        ({"ephemeral-storage": "1Gi"}, {}, True),
    ],
)
def test_pod_that_could_be_evicted_for_its_disk_stages_nothing_there(limits, folder, is_limited):
    raw = a_spec(strategy="AllReduce", runPolicy={"keepProgress": True})
    pod = raw["workers"]["template"]["spec"]
    pod["volumes"] = [{"name": "scratch", "emptyDir": folder}]
    pod["containers"][0]["resources"] = {"limits": limits}
    variables = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)["spec"]["containers"][0]["env"]
    assert (LIMITED_DISK in [each["name"] for each in variables]) == is_limited


def test_interval_without_keep_progress_is_refused():
    with pytest.raises(ValueError, match="keepProgress: true`: set that too"):
        TrainingSpec.model_validate(a_spec(strategy="AllReduce", runPolicy={"extraSaveSeconds": 60}))
