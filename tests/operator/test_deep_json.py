"""JSON of any depth is read, and nothing of it changes but what is too deep."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline_operator.decisions import observe
from paceline_operator.kubernetes_api.deep_json import KEPT_LEVELS, Decoder, cut

TEXTS = st.text('{}[]"\\,:aä\n', max_size=6)
VALUES = st.recursive(st.none() | st.integers() | TEXTS, lambda it: st.lists(it) | st.dictionaries(TEXTS, it))
DEEP = 100_000


def within(value: Any, levels: int) -> Any:
    if not isinstance(value, dict | list):
        return value
    if not levels:
        return None
    if isinstance(value, list):
        return [within(it, levels - 1) for it in value]
    return {key: within(it, levels - 1) for key, it in value.items()}


@given(value=VALUES, levels=st.integers(0, 4))
def test_what_is_deeper_is_null(value: Any, levels: int) -> None:
    assert json.loads(cut(json.dumps(value), levels)) == within(value, levels)


def test_what_stands_beside_something_too_deep_is_read() -> None:
    first, second = Decoder().decode(f'[{"[" * DEEP}{"]" * DEEP}, {{"name": "honest"}}]')
    assert json.dumps(first) == "[" * (KEPT_LEVELS - 1) + "null" + "]" * (KEPT_LEVELS - 1)
    assert second == {"name": "honest"}


@pytest.mark.parametrize(
    "rest", ["", '"' + "[" * DEEP, "]" * (DEEP + 1)], ids=["open", "open text", "closed too often"]
)
def test_what_is_no_json_is_refused_at_any_depth(rest: str) -> None:
    with pytest.raises(json.JSONDecodeError):
        Decoder().decode("[" * DEEP + rest)


def test_last_words_that_are_too_deep_are_not_worked_through(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would be at each change of the pod, for nothing."""
    monkeypatch.setattr(json, "_default_decoder", Decoder())
    end = observe._end({"exitCode": 1, "message": f'{{"a": {"[" * 2000}{"]" * 2000}}}'}, {})
    assert end is not None
    assert not end.details
