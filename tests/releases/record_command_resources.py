"""Records what a release's operator stores for running jobs with `launcher: Command`, as record_resources.py does.

One job leaves the choice of its Paceline to the operator, and the other always gets the copy. Run this in the root of a
release, with a folder for the results as its argument.
"""

import json
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from paceline_core.lifecycle.injection import Injection
from paceline_operator.inputs.observed import DecisionSettings
from paceline_operator.settings import OperatorConfig
from tests.operator.api import KEY, Api, Operator, run, running

INJECT_PACELINE = {"Command": "Auto", "CommandWithCopy": "Always"}


async def record(name: str, api: Api, client: Any) -> None:
    decisions = DecisionSettings(runtime=Injection("example/runtime:released"))
    operator = Operator(client, OperatorConfig(decisions=decisions))
    settings = {"injectPaceline": INJECT_PACELINE[name], "security": {"transport": "Insecure"}}
    api.create(strategy="AllReduce", **settings)["spec"]["workers"]["launcher"] = "Command"
    await running(api, operator)
    assert api.status()["phase"] == "Running", api.status()
    objects = {"time": time.time(), "training": api.trainings[KEY], "pods": api.pods, "others": api.others}
    Path(sys.argv[1], f"{name}.json").write_text(json.dumps(objects, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    for name in INJECT_PACELINE:
        run(partial(record, name))
