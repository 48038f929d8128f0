"""With `keepProgress`, a job has the results of an undisturbed run, or does what it would without it and says why."""

import json
import random
import subprocess
import sys

import pytest

from tests.support import runs, seeds
from tests.trainer.keep_progress.jobs import SCRIPTS

pytestmark = pytest.mark.slow
ENDED = 0  # As the step of an incident: just after the call has returned.


def job(framework, features, *incidents, ranks=1):
    """Return a job for attempts.py. An incident is a kind and a step, or a kind, a call and a step."""
    whole = [[kind, *([1] if len(where) == 1 else []), *where] for kind, *where in incidents]
    return {
        "framework": framework,
        "features": list(filter(None, features.split(", "))),
        "incidents": whole,
        "ranks": ranks,
    }


def outcomes(folder, jobs, prefix=(), variables=None):
    """Run the jobs, check that each has its control's results, and yield what the control and the kept job have done."""
    command = [*prefix, sys.executable, str(SCRIPTS / "attempts.py"), *map(json.dumps, jobs)]
    done = subprocess.run(
        command, cwd=folder, env=runs.environment() | (variables or {}), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    for each, line in zip(jobs, done.stdout.splitlines(), strict=True):
        control, kept = json.loads(line).values()
        assert control["codes"] == [0], control["log"]
        assert kept["codes"][-1] == 0, kept["log"]
        assert (kept["rows"], kept["exports"]) == (control["rows"], control["exports"]), each
        # Lightning numbers its folders, and which of two calls' checkpoints Trainer deletes depends on their times.
        features = set(each["features"])
        depends_on_time = "dated folder" in features or ("rotation" in features and features & {"folds", "stages"})
        if each["framework"] == "trainer" and not depends_on_time:
            assert kept["files"] == control["files"], each
        yield control, kept


STOPS = ("stop", 3), ("stop", 6)  # Within the first epoch, and at its end.
EXACT = {
    "llama": job("trainer", "model llama", *STOPS),
    "mixtral": job("trainer", "model mixtral", ("stop", 3), ("crash", 11)),
    "vit": job("trainer", "model vit", *STOPS),
    "llava": job("trainer", "model llava", *STOPS),
    "lora": job("trainer", "model llama, lora", *STOPS),
    "add_adapter": job("trainer", "model llama, add_adapter", *STOPS),
    "fsdp2": job("trainer", "fsdp", *STOPS, ranks=2),
    "trainer-average": job("trainer", "average, augmented, evaluation, accumulation", *STOPS, ("crash", ENDED)),
    "trainer-two-ranks": job("trainer", "average, augmented", *STOPS, ranks=2),
    "trainer-early-stopping": job("trainer", "early stopping", ("stop", 5), ("crash", ENDED)),
    "trainer-folds": job("trainer", "folds", ("stop", 2, 7)),
    "trainer-folds-deleted": job("trainer", "folds, cleanup", ("stop", 2, 3)),
    "trainer-stages": job("trainer", "stages, no saves, epochs", ("stop", 6), ("stop", 2, 7)),
    "trainer-dated-folder": job("trainer", "dated folder, stream", ("stop", 9), ("stop", 12)),
    "trainer-workers": job("trainer", "workers, augmented", ("stop", 9)),
    "trainer-persistent-workers": job("trainer", "workers, persistent, evaluation", ("stop", 6), ("stop", 9)),
    "trainer-persistent-first-epoch": job("trainer", "workers, persistent", ("stop", 5)),
    "trainer-own-loader": job("trainer", "own loader", ("stop", 6), ("stop", 11)),
    "lightning": job("lightning", "augmented, average", *STOPS),
    "lightning-two-ranks": job("lightning", "augmented, average, plateau", ("stop", 1), ("stop", 6), ranks=2),
    "lightning-freezing": job("lightning", "freezing, data module", ("stop", 3), ("stop", 14)),
    "lightning-plateau": job("lightning", "plateau, own generator, epochs", *STOPS),
    "lightning-early-stopping": job("lightning", "early stopping, epochs", ("stop", 8), ("crash", ENDED)),
    "lightning-folds": job("lightning", "folds, dated folder", ("stop", 2, 7)),
    "lightning-stages": job("lightning", "stages, no saves", ("stop", 6), ("stop", 2, 7)),
    "lightning-stream": job("lightning", "stream, own generator, frequent evaluation", ("stop", 4), ("stop", 12)),
    "lightning-stateful-loader": job("lightning", "stateful loader", *STOPS),
    "lightning-persistent-workers": job("lightning", "workers, persistent, evaluation", ("stop", 6), ("stop", 9)),
}
ARCHITECTURES = (
    *("llama", "mistral", "mixtral", "qwen2", "qwen3", "qwen2_moe", "qwen3_moe", "olmoe", "gemma", "gemma2", "phi"),
    *("phi3", "granite", "starcoder2", "gpt2", "gpt_neox", "bloom", "vit", "dinov2", "llava"),
)


@pytest.mark.parametrize("name", EXACT)
def test_job_resumes_exactly(tmp_path, name):
    """The crash at step 11 follows the script's own save of step 10."""
    ((control, kept),) = outcomes(tmp_path, [EXACT[name]])
    incidents = EXACT[name]["incidents"]
    assert (len(kept["codes"]), kept["warnings"]) == (len(incidents) + 1, [])
    assert len(kept["steps"]) == len(control["steps"]) + incidents.count(["crash", 1, 11])


def test_architectures_lose_no_step_to_a_stop(tmp_path):
    jobs = [job("trainer", f"model {name}", ("stop", 3)) for name in ARCHITECTURES]
    for name, (control, kept) in zip(ARCHITECTURES, outcomes(tmp_path, jobs), strict=True):
        assert (len(kept["codes"]), kept["steps"], kept["warnings"]) == (2, control["steps"], []), name


@pytest.mark.parametrize(
    ("features", "reason"),
    [
        ("lazy average", "was created during the training"),
        ("workers, persistent, augmented", "persistent workers that draw random numbers"),
        ("unreadable", "Paceline cannot read its state"),
        ("deleted optimizer", "it deletes optimizer.pt from its checkpoints"),
    ],
)
def test_job_that_cannot_resume_exactly_is_warned_before_it_starts_over(tmp_path, features, reason):
    incident = ("crash", 12) if "deleted" in features else ("stop", 9)
    ((_, kept),) = outcomes(
        tmp_path, [job("trainer", f"no saves, {features}" if "workers" in features else features, incident)]
    )
    assert reason in kept["warnings"][0]
    assert (kept["rejected"], kept["steps"].count([1, 1])) == ([], 2)


def test_last_save_that_fails_on_one_rank_does_not_end_the_job(tmp_path):
    ((_, kept),) = outcomes(tmp_path, [job("lightning", "no saves, failing save", ranks=2)])
    assert "the save of step 12 has failed" in kept["warnings"][0]


COMMON = ("epochs", "accumulation", "evaluation", "early stopping", "average", "augmented", "own generator")
COMMON += ("dated folder", "no saves")
FEATURES = {
    "trainer": (*COMMON, "rotation"),
    "lightning": (*COMMON, "plateau", "step saves", "frequent evaluation"),
}


def generated_job(chance):
    framework = chance.choice(list(FEATURES))
    features = {each for each in FEATURES[framework] if chance.random() < 0.3}
    features |= {chance.choice(["", "", "folds", "stages"]), chance.choice(["", "", "", "", "workers", "stream"])}
    features -= {"epochs"} if "stream" in features else set()  # Trainer needs a number of steps for a stream.
    features -= {"no saves"} if "early stopping" in features else set()
    calls = 2 if features & {"folds", "stages"} else 1
    places = sorted((chance.randint(1, calls), chance.randint(1, 17)) for _ in range(2))
    features |= chance.choice([set(), set(), {"extra saves"}, {"extra saves", "slow volume"}])
    kinds = ["stop", "crash", *(["copy", "write"] if "extra saves" in features else [])]
    incidents = [(chance.choice(kinds), call, step) for call, step in places]
    return job(
        framework,
        ", ".join(sorted(features)),
        *[(kind, call, step) if step < 17 else ("crash", call, ENDED) for kind, call, step in incidents],
    )


@pytest.mark.scalable
def test_generated_jobs_keep_the_contract(tmp_path):
    chance = random.Random(seeds.chosen_seed())
    jobs = [generated_job(chance) for _ in range(300 if seeds.is_sweep() else 4)]
    resumed = 0
    for each, (control, kept) in zip(jobs, outcomes(tmp_path, jobs), strict=True):
        if not kept["warnings"]:
            resumed += 1
            assert kept["steps"] == control["steps"] or any(kind != "stop" for kind, *_ in each["incidents"]), each
    print(f"{resumed} of {len(jobs)} jobs have resumed without a warning")
    assert resumed >= 0.9 * len(jobs)
