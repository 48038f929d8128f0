"""Write the Python reference pages from docstrings. With --check, only report whether they are current."""

import ast
import dataclasses
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import paceline
import paceline.client
import paceline.optim

FOLDER = Path(__file__).parent
INTEGRATIONS = FOLDER.parent / "trainer/paceline/integrations"
GENERATED = "`make docs` generates this page from the docstrings; do not edit it."
API_HEAD = f"""# Python API

Everything that `paceline` and its [integrations](#integrations) export. {GENERATED}
The [cluster client](api-client.md) has its own page."""
CLIENT_HEAD = f"""# Client API

Everything that `paceline.client` exports. {GENERATED}
For a guide, see [Submitting a script](submit.md)."""
SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Examples?):\n", re.MULTILINE)
LISTS = ("Args", "Attributes", "Raises")


class Default(str):
    """A default value as a signature shows it."""

    def __repr__(self) -> str:
        return str(self)


def signature(function: Callable[..., object]) -> str:
    """Return the parameter list without `self`, and without annotations, whose text depends on the Python version."""
    parameters = []
    for parameter in inspect.signature(function).parameters.values():
        default = parameter.default
        if inspect.isroutine(default):  # Its repr holds an address.
            default = Default(default.__name__ if default.__name__.isidentifier() else "...")
        if parameter.name != "self":
            parameters.append(parameter.replace(annotation=parameter.empty, default=default))
    return str(inspect.Signature(parameters)).replace("<factory>", "...")


def section(title: str, body: str) -> str:
    """Return one section of a Google-style docstring as Markdown."""
    body = textwrap.dedent(body).strip()
    if title.startswith("Example"):
        return f"```python\n{body}\n```"
    if title in LISTS:
        entries = (" ".join(entry.split()).partition(": ") for entry in re.split(r"\n(?=\S)", body))
        return f"**{title}:**\n\n" + "\n".join(f"* `{name}`: {text}" for name, _, text in entries)
    return f"**{title}:** {body}"


def markdown(name: str, docstring: str | None) -> str:
    """Return a Google-style docstring as Markdown."""
    if not docstring:
        raise SystemExit(f"{name} has no docstring")
    description, *sections = SECTION.split(inspect.cleandoc(docstring))
    return "\n\n".join([description.strip(), *map(section, sections[::2], sections[1::2])])


def entry(heading: str, declaration: str, docstring: str | None) -> str:
    """Return the documentation of one function or class."""
    return f"{heading}\n\n`{declaration}`\n\n{markdown(declaration, docstring)}"


def bases(kind: type) -> str:
    """Return the base classes as a class statement lists them."""
    return f"({', '.join(base.__name__ for base in kind.__bases__)})"


def api_entry(name: str) -> str:
    """Return the documentation of one name that `paceline` exports."""
    exported = getattr(paceline, name)
    if inspect.isclass(exported):
        return entry(f"### {name}", f"class paceline.{name}{bases(exported)}", exported.__doc__)
    return entry(f"### {name}", f"paceline.{name}{signature(exported)}", exported.__doc__)


def group(name: str) -> str:
    """Return the heading under which an exported name is listed."""
    exported = getattr(paceline, name)
    if not inspect.isclass(exported):
        return "Functions"
    return "Exceptions" if issubclass(exported, BaseException) else "Classes"


def api_page() -> Iterator[str]:
    """Yield the parts of the page about `paceline`."""
    yield API_HEAD
    for heading in ("Functions", "Classes"):
        if names := [name for name in sorted(paceline.__all__) if group(name) == heading]:
            yield f"## {heading}"
            yield from map(api_entry, names)
    yield "## Exceptions"
    errors = [getattr(paceline, name) for name in sorted(paceline.__all__) if group(name) == "Exceptions"]
    yield "\n".join(f"* `{kind.__name__}{bases(kind)}`: {markdown(kind.__name__, kind.__doc__)}" for kind in errors)
    yield "## Optimizers"
    for name in paceline.optim.__all__:
        kind = getattr(paceline.optim, name)
        yield entry(f"### {name}", f"class paceline.optim.{name}{signature(kind)}", kind.__doc__)
    yield from integrations()


def members(kind: type) -> Iterator[str]:
    """Yield a list of a class's public properties, and then an entry for each of its public methods."""
    fields = {field.name for field in dataclasses.fields(kind)} if dataclasses.is_dataclass(kind) else set()
    public = {name: getattr(kind, name) for name in vars(kind) if not name.startswith("_") and name not in fields}
    properties = {name: member for name, member in public.items() if isinstance(member, property)}
    if properties:
        yield "**Properties:**"
        yield "\n".join(
            f"* `{name}`: {markdown(name, member.__doc__).removeprefix('Return ')}"
            for name, member in properties.items()
        )
    for name, member in public.items():
        if inspect.isroutine(member):
            qualified = f"{kind.__name__}.{name}"
            yield entry(f"### {qualified}", f"{qualified}{signature(member)}", member.__doc__)


def client_page() -> Iterator[str]:
    """Yield the parts of the page about `paceline.client`."""
    yield CLIENT_HEAD
    yield markdown("paceline.client", paceline.client.__doc__)
    for name in paceline.client.__all__:
        kind = getattr(paceline.client, name)
        arguments = bases(kind) if issubclass(kind, BaseException) else signature(kind)
        yield entry(f"## {name}", f"class paceline.client.{name}{arguments}", kind.__doc__)
        yield from members(kind)


def exported_classes(file: Path) -> Iterator[ast.ClassDef]:
    """Yield the classes in a module's `__all__`. It is parsed, because importing a framework takes many seconds."""
    statements = ast.parse(file.read_text()).body
    classes = {node.name: node for node in statements if isinstance(node, ast.ClassDef)}
    for node in statements:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            yield from (classes[name] for name in sorted(ast.literal_eval(node.value), key=list(classes).index))


def integrations() -> Iterator[str]:
    """Yield the parts of the section about `paceline.integrations`."""
    yield "## Integrations"
    for file in sorted(INTEGRATIONS.glob("*.py")):
        for node in exported_classes(file):
            declaration = f"class paceline.integrations.{file.stem}.{node.name}"
            yield entry(f"### {node.name}", declaration, ast.get_docstring(node))


def main() -> int:
    """Write the pages, or check them."""
    pages = {"api.md": api_page, "api-client.md": client_page}
    code = 0
    for name, page in pages.items():
        target = FOLDER / name
        text = "\n\n".join(page()) + "\n"
        if "--check" not in sys.argv:
            target.write_text(text)
        elif not target.exists() or target.read_text() != text:
            print(f"docs/{name} is not current: run `make docs`", file=sys.stderr)
            code = 1
    return code


if __name__ == "__main__":
    sys.exit(main())
