"""Start scripts/loop.py on this machine's first GPUs, with or without Paceline."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from benchmarks.step_runs import ROOT, Process, Run, running
from paceline.launch.local.gpus import gpus, gpus_of, own_nccl_host
from paceline.launch.local.ports import unused_port

SCRIPTS = Path(__file__).with_name("scripts")
PACELINE = ["-m", "paceline.cli"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
GPUS = gpus(os.environ)
IS_REAL = bool(GPUS) and "CUDA_MOCK_DEVICES" not in os.environ
SHARED = "\nThe two workers share one GPU. That shows what is correct, but not how fast several GPUs are."
NOTE_ON_TWO_WORKERS = SHARED if len(GPUS) == 1 else ""


def variables(workers: int) -> dict[str, str]:
    """Return the variables that give a job at most one GPU for each worker, and each process a quarter of the CPUs."""
    return {
        "CUDA_VISIBLE_DEVICES": ",".join(GPUS[:workers]),
        "OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // 4)),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
    }


def plain(words: str, workers: int = 1, is_observed: bool = False) -> AbstractContextManager[Run]:
    """Start each rank as a process of its own, with these arguments of the script."""
    group = {"WORLD_SIZE": str(workers), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(unused_port())}

    def processes(folder: Path) -> Iterator[Process]:
        observer = [*PACELINE, "observe", f"--run-dir={folder}/run", "--", sys.executable] if is_observed else []
        for rank in range(workers):
            own = {"RANK": str(rank), "LOCAL_RANK": "0"}
            own["CUDA_VISIBLE_DEVICES"] = ",".join(gpus_of(rank, workers, GPUS[:workers]))
            own |= own_nccl_host(rank) if len(GPUS) < workers else {}
            yield Process(f"worker-{rank}", [*observer, *_script(folder, words)], variables(workers) | group | own)

    return running(processes, workers)


def under_paceline(words: str, workers: int, launcher: str, **spec: Any) -> AbstractContextManager[Run]:
    """Start the script with `paceline run`, and these fields of the manifest."""

    def processes(folder: Path) -> Iterator[Process]:
        command = [*(TORCHRUN if launcher == "Command" else [sys.executable]), *_script(folder, words)]
        template = {"spec": {"containers": [{"name": "trainer", "command": command}]}}
        manifest = {
            "apiVersion": "paceline.dev/v1alpha1",
            "kind": "DistributedTraining",
            "metadata": {"name": "bench"},
            "spec": spec | {"workers": {"replicas": workers, "launcher": launcher, "template": template}},
        }
        (folder / "bench.yaml").write_text(json.dumps(manifest))
        arguments = [*PACELINE, "run", f"{folder}/bench.yaml", f"--run-dir={folder}/run"]
        yield Process("paceline", arguments, variables(workers))

    return running(processes, workers)


def _script(folder: Path, words: str) -> list[str]:
    return [str(SCRIPTS / "loop.py"), str(folder), *words.split()]
