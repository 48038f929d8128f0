"""Grafana's own library, `@grafana/data`, in one Node.js process that lasts as long as the tests."""

import atexit
import json
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import pytest

FOLDER = Path(__file__).parent


@cache
def _node() -> subprocess.Popen[str]:
    if not (FOLDER / "node_modules").exists():
        pytest.skip("Grafana's library is missing: tests/cluster/cluster grafana")
    process = subprocess.Popen(
        ["node", FOLDER / "panels.cjs"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    atexit.register(process.communicate)
    return process


def call(function: str, **argument: Any) -> Any:
    """Call a function of panels.cjs."""
    process = _node()
    print(json.dumps([function, argument]), file=process.stdin, flush=True)
    reply = process.stdout.readline()
    if not reply:
        _node.cache_clear()
        raise RuntimeError("Node.js has ended; its error is in the captured output")
    return json.loads(reply)
