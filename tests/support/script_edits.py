"""Variants of the scripts and manifests that tests share."""

from collections.abc import Mapping


def edited(text: str, replacements: Mapping[str, str], count: int = -1) -> str:
    """Apply each replacement in turn, as `str.replace` does, but fail if its text is not found.

    Otherwise a change to a shared script would silently turn a test of a variant into a test of the original.
    """
    for old, new in replacements.items():
        assert old in text, f"cannot replace {old!r}, which is not in:\n{text}"
        text = text.replace(old, new, count)
    return text
