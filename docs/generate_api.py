"""Write docs/api.md from the docstrings of `paceline.__all__`. With --check, only report whether it is current."""

import inspect
import re
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import paceline

TARGET = Path(__file__).with_name("api.md")
HEAD = """# Python API

Everything that `paceline` exports. `make docs` generates this page from the docstrings; do not edit it.
For guides, see [Writing training scripts](scripts.md) and [Trainer, Accelerate and Lightning](frameworks.md)."""
SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Examples?):\n", re.MULTILINE)
LISTS = ("Args", "Attributes", "Raises")


def signature(name: str, function: Callable[..., object]) -> str:
    """Return the call signature without annotations, whose text depends on the Python version."""
    parameters = inspect.signature(function).parameters.values()
    plain = inspect.Signature([parameter.replace(annotation=parameter.empty) for parameter in parameters])
    return f"paceline.{name}{plain}"


def section(title: str, body: str) -> str:
    """Return one section of a Google-style docstring as Markdown."""
    body = textwrap.dedent(body).strip()
    if title.startswith("Example"):
        return f"```python\n{body}\n```"
    if title in LISTS:
        entries = (" ".join(entry.split()).partition(": ") for entry in re.split(r"\n(?=\S)", body))
        return f"**{title}:**\n\n" + "\n".join(f"* `{name}`: {text}" for name, _, text in entries)
    return f"**{title}:** {body}"


def entry(name: str) -> str:
    """Return the documentation of one exported function or class."""
    exported = getattr(paceline, name)
    if not exported.__doc__:
        raise SystemExit(f"paceline.{name} has no docstring")
    if inspect.isclass(exported):
        bases = ", ".join(base.__name__ for base in exported.__bases__)
        declaration = f"class paceline.{name}({bases})"
    else:
        declaration = signature(name, exported)
    description, *sections = SECTION.split(inspect.cleandoc(exported.__doc__))
    parts = [f"### {name}", f"`{declaration}`", description.strip()]
    return "\n\n".join([*parts, *map(section, sections[::2], sections[1::2])])


def group(name: str) -> str:
    """Return the heading under which an exported name is listed."""
    exported = getattr(paceline, name)
    if not inspect.isclass(exported):
        return "Functions"
    return "Exceptions" if issubclass(exported, BaseException) else "Classes"


def page() -> str:
    """Return the whole page."""
    parts = [HEAD]
    for heading in ("Functions", "Classes", "Exceptions"):
        names = [name for name in sorted(paceline.__all__) if group(name) == heading]
        if names:
            parts += [f"## {heading}", *map(entry, names)]
    return "\n\n".join(parts) + "\n"


def main() -> int:
    """Write the page, or check it."""
    text = page()
    if "--check" not in sys.argv:
        TARGET.write_text(text)
        return 0
    if not TARGET.exists() or TARGET.read_text() != text:
        print("docs/api.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
