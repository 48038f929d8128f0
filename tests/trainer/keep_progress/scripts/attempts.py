"""Run jobs through incidents with `keepProgress`, each beside a control without it, and print what both have done.

Usage: attempts.py JOB..., where a job is JSON such as {"framework": "trainer", "features": ["average"], "ranks": 1,
"incidents": [["stop", 1, 7]]}. An incident is a kind, a call of the training loop and a step in it. The kinds `copy` and
`write` are crashes in the next save. With the feature `extra saves`, one is made in each step. This process stands
for the launcher. It imports the libraries once and forks the ranks, because a real start takes longer than a training.
"""

import importlib
import json
import logging
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

import torch

from paceline.keep_progress import agreement, keeper, staging
from paceline.keep_progress._torch import deferred_files, lightning_trainer, transformers_trainer
from paceline.keep_progress.kept_state import KeptState
from paceline.keep_progress.stop_folder import StopFolder, StopSettings
from paceline.launch.local.ports import unused_port
from paceline_core.errors import SaveRejected

ADAPTERS = {
    "trainer": ("transformers.trainer", transformers_trainer),
    "lightning": ("lightning.pytorch.trainer.trainer", lightning_trainer),
}
REJECTED, CRASHED, STOPPED = 70, 71, 143
MOST_ATTEMPTS = 10
agreement.IDLE_SECONDS = 0.01
keeper.RELEASE_SECONDS = 0.0
staging.SPARED_DISK = 0.0
deferred_files.LEAST_BYTES = 1


class Script:
    """The features of one rank's script, and the means by which it notes its steps and meets its incident."""

    def __init__(self, features, rank, incident, stop_folder):
        self.features = set(features)
        self.rank = rank
        self.call = 1
        self.keeper = None
        self._incident = incident
        self._stop_folder = stop_folder

    def __getstate__(self):
        return {}  # A model holds this object's methods, and may be pickled.

    def has(self, feature):
        return feature in self.features

    def trains_on(self, step, rows):
        """Note the rows of one batch of a step."""
        self._note("rows", self.rank, self.call, step, [round(each, 6) for each in rows.flatten().tolist()])

    def step_ended(self, step):
        """Note a step, or the end of a call as step 0, and meet the incident if it is due."""
        self._note("step", self.rank, self.call, step)
        for thread in threading.enumerate():
            if thread.name == "keep-progress-write" and not self.has("slow volume"):
                thread.join()
        if self.has("tight memory") and step == 1:
            Path(os.environ["MEMORY_GROUP"], "cgroup.procs").write_text(str(os.getpid()))
        if self._incident is None or self._incident[1:] != [self.call, step]:
            return
        if self.rank != (int(os.environ["WORLD_SIZE"]) - 1 if self._incident[0] == "copy" else 0):
            return
        self._note("incident")
        if self._incident[0] == "error":
            raise ValueError("a planned failure")
        if self._incident[0] == "crash":
            os._exit(CRASHED)
        if self._incident[0] in ("copy", "write"):
            owner, name = (KeptState, "write") if self._incident[0] == "copy" else (os, "fsync")
            setattr(owner, name, lambda *_: os._exit(CRASHED))
            return
        self._stop_folder.request(time.monotonic() + 100)
        while self.keeper._agreement._target is None:
            time.sleep(0.01)

    def export(self, name, *values):
        """Note results, which must equal the control's."""
        flat = [getattr(each, "full_tensor", lambda each=each: torch.as_tensor(each))().flatten() for each in values]
        self._note("export", self.rank, f"{name} of call {self.call}", [each.double().sum().item() for each in flat])

    def report_keeping(self, keeping):
        if keeping.extra_save and self.rank == 0:
            self._note("extra", keeping.extra_save)
        if keeping.warning:
            self._note("warning", keeping.warning)

    def flush_reports(self):
        pass

    def _note(self, *words):
        with open("notes", "a") as file:
            file.write(json.dumps(words) + "\n")


def run_rank(job, rank, port, incident, settings):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    os.environ.update(WORLD_SIZE=str(job["ranks"]), LOCAL_WORLD_SIZE=str(job["ranks"]), TORCHELASTIC_RUN_ID="test")
    os.environ["GROUP_RANK"] = "0"
    log = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.dup2(log, 1)
    os.dup2(log, 2)
    logging.basicConfig()
    script = Script(job["features"], rank, incident, settings and StopFolder(settings.folder))
    if settings is not None:
        os.environ.update(settings.to_environment())
        if script.has("slow volume"):
            os.fsync = lambda _: time.sleep(0.1)
        if script.has("full staging") and rank == 0:
            save = torch.save
            torch.save = lambda state, path: save(state, open("/dev/full", "wb", 0) if "staged" in str(path) else path)
            deferred_files.LEAST_BYTES = 1 << 40
        if script.has("failing volume"):
            os.fsync = lambda _: open("/dev/full", "wb", buffering=0).write(b".")
        name, adapter = ADAPTERS[job["framework"]]
        script.keeper = keeper.Keeper(lambda: script, lambda: False)
        adapter.patch(sys.modules[name], script.keeper)
    try:
        sys.modules[f"{job['framework']}_features"].train(script)
    except SaveRejected as error:
        script._note("rejected", str(error))
        os._exit(REJECTED)
    except ValueError as error:
        if "planned" not in str(error):
            raise
        os._exit(CRASHED)
    if torch.distributed.is_initialized():
        torch.distributed.barrier()


def attempt(job, incident, is_kept):
    """Start the ranks once, and return the exit code of the first that has failed, or 0."""
    port = unused_port()
    name = os.urandom(4).hex()
    ranks = []
    for rank in range(job["ranks"]):
        settings = StopSettings(tempfile.mkdtemp(dir="."), "run", name, 100.0, saves=os.path.abspath("saves/run"))
        if "extra saves" in job["features"]:
            settings = replace(settings, save_seconds=1e-6, staging=job.get("staging", [os.path.abspath("staging")]))
        arguments = job, rank, port, incident, settings if is_kept else None
        ranks.append(multiprocessing.get_context("fork").Process(target=run_rank, args=arguments))
        ranks[-1].start()
    while not (codes := [each.exitcode for each in ranks if each.exitcode]) and any(each.is_alive() for each in ranks):
        time.sleep(0.01)
    for each in ranks:
        each.join(5 if STOPPED in codes else 0)
        each.kill()
        each.join()
    codes = [each.exitcode for each in ranks]
    return next((code for code in (CRASHED, REJECTED, STOPPED, *codes) if code and code in codes), 0)


def notes(kind):
    return [words[1:] for words in map(json.loads, Path("notes").read_text().splitlines()) if words[0] == kind]


def run(folder, job, is_kept):
    """Run a job to its end in a new folder, and return what it has done."""
    folder.mkdir(parents=True)
    os.chdir(folder)
    Path("notes").touch()
    Path("staging").mkdir()
    if is_kept and "volume" in job:
        Path("saves").symlink_to(job["volume"])
    incidents = job["incidents"] if is_kept else []
    codes = []
    while len(codes) < MOST_ATTEMPTS and (not codes or codes[-1] in (REJECTED, CRASHED, STOPPED)):
        incident = next(iter(incidents[len(notes("incident")) :]), None)
        codes.append(attempt(job, incident, is_kept))
    rows = {}
    for rank, call, step, batch in notes("rows"):
        own = rows.setdefault(f"{rank} {call} {step}", [])
        own += [] if batch in own else [batch]
    return {
        "codes": codes,
        "steps": [[call, step] for rank, call, step in notes("step") if rank == 0 and step],
        "rows": rows,
        "exports": {f"{name} on rank {rank}": values for rank, name, values in notes("export")},
        "files": sorted(each.name for each in Path().glob("out*/**/*")),
        "warnings": list(dict.fromkeys(each for (each,) in notes("warning"))),
        "extra saves": len({each for (each,) in notes("extra")}),
        "staged": [each.name for each in Path("staging").rglob("*") if each.is_file()],
        "rejected": [each for (each,) in notes("rejected")],
        "log": Path("log").read_text()[-3000:],
    }


def main(jobs):
    top = Path.cwd()
    for number, job in enumerate(jobs):
        importlib.import_module(ADAPTERS[job["framework"]][0])
        importlib.import_module(f"{job['framework']}_features")
        both = {name: run(top / str(number) / name, job, name == "kept") for name in ("control", "kept")}
        print(json.dumps(both), flush=True)


main([json.loads(each) for each in sys.argv[1:]])
