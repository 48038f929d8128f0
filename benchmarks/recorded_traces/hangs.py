"""NVIDIA's flight recorder dumps of four hangs of 16 ranks, each with two injected faults.

The dumps have no stacks, so no rank is known to wait. A rank that holds the GIL is silent, as under `paceline observe`.
"""

import json
import pickle
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

from paceline.diagnosis._torch.flight_recorder import traffic_of
from paceline_core.failures.explanation import explain
from paceline_core.failures.process import Process
from paceline_core.failures.states import Idle

SOURCES = {"NVIDIA/nvidia-resiliency-ext": "d8686d9"}
RANKS = 16


class _DataOnly(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise pickle.UnpicklingError(f"a dump must hold only data, but this one refers to {module}.{name}")


def rows(folder: Path) -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| recording | injected | named | innocent | explanation |"
    yield "|---|---|---|---|---|"
    for case in sorted((folder / "nvidia-resiliency-ext/tests/attribution/unit/fr_traces").iterdir()):
        log = (case / "fault_injection.log").read_text()
        injected = json.loads(re.findall(r"\[.*\]", log)[0])
        silent = injected if "LOCK_GIL" in log else ()
        found = explain([Process(rank, idle=_idle(case / f"_dump_{rank}", rank in silent)) for rank in range(RANKS)])
        innocent = len(set(found.workers) - set(injected))
        yield f"| {case.name} | {injected} | {list(found.workers)} | {innocent} | {found.message} |"


def _idle(path: Path, is_silent: bool) -> Idle:
    if is_silent:
        return Idle(600, is_silent=True)
    with path.open("rb") as file:
        dump: dict[str, Any] = _DataOnly(file).load()
    return Idle(600, traffic=traffic_of(dump["entries"], {name: name for name in dump["pg_config"]}, {}))
