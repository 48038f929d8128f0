"""Helpers for trainer/base/test_json_text.py and the tests that build on it."""

import json
from typing import Any


def strictly(text: str) -> Any:
    def refuse(constant: str) -> None:
        raise AssertionError(f"{constant} is no JSON")

    return json.loads(text, parse_constant=refuse)
