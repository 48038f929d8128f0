"""Records what a release's operator stores in the API server, using that release's own fake API server.

Run it in the root of a release, with a folder for the results as its argument.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

from tests.operator.api import KEY, Api, Operator, finished, run, running

SPEC = {"security": {"transport": "Insecure"}, "runPolicy": {"backoffLimit": 1}}  # Insecure: no keys are stored.


def store(api: Api, phase: str) -> None:
    assert api.status()["phase"] == phase, api.status()
    objects = {"time": time.time(), "training": api.trainings[KEY], "pods": api.pods, "others": api.others}
    Path(sys.argv[1], f"{phase}.json").write_text(json.dumps(objects, indent=1, sort_keys=True) + "\n")


async def restart_and_run(api: Api, client: Any) -> Operator:
    """Bring a training into its second attempt, so that its status holds a failure."""
    operator = Operator(client)
    api.create(**SPEC)
    await running(api, operator)
    await crash(api, operator)
    api.answer = None
    api.age(10)
    await running(api, operator, step=20)
    assert api.status()["attempt"] == 1
    return operator


async def crash(api: Api, operator: Operator) -> None:
    api.end("digits-ps-0", code=1)
    await operator.reconcile()


async def succeed(api: Api, client: Any) -> None:
    operator = await restart_and_run(api, client)
    store(api, "Running")
    await finished(api, operator)
    store(api, "Succeeded")


async def fail(api: Api, client: Any) -> None:
    await crash(api, await restart_and_run(api, client))
    store(api, "Failed")


if __name__ == "__main__":
    run(succeed)
    run(fail)
