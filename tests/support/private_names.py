"""Collect the names of torch that Paceline's source code looks up, or whose private attributes it uses."""

import ast
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import paceline

NAME = re.compile(r"torch(\.\w+)*:\w+(\.\w+)*")  # As `compat.find` takes it.
PRIVATE = re.compile(r"torch(\.\w+)*\._(?!_)[\w.]+")
# The start-up hooks cannot import `compat`.
IN_LOADED_MODULE = re.compile(r'getattr\(sys\.modules\["(torch[\w.]*)"\], "(\w+)"')
PACKAGE = Path(paceline.__file__).parent


def of_package() -> list[str]:
    """Return the names in all of Paceline's modules, without importing any."""
    return sorted({name for path in PACKAGE.rglob("*.py") for name in of_source(path.read_text())})


def of_source(source: str) -> set[str]:
    """Return the names in a module's strings and constants, and the private ones in its imports and expressions."""
    if not re.search(r"""["']torch[\w.]*:|\bcompat\b|torch[\w.]*\._[^_]|\bdist\.[\w.]*\b_|from torch.* _""", source):
        return set()  # Parsing every module would take seconds.
    tree = ast.parse(source)
    constants = _constants(tree)
    values = list(constants.values())
    fragments = {part for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and node not in fragments:
            values.append(node.value)
        elif isinstance(node, ast.JoinedStr):
            values.append(_value(node, constants))
    names = {text for text in _strings(values) if NAME.fullmatch(text)}
    names |= {f"{module}:{name}" for module, name in IN_LOADED_MODULE.findall(source)}
    return names | set(filter(PRIVATE.fullmatch, dotted_names(tree)))


def dotted_names(tree: ast.AST) -> list[str]:
    """Return the full names of what a module imports, and of the attributes that it uses."""
    imported = {}
    names = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                names.append(f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name)
                imported[alias.asname or alias.name] = names[-1]
    paths = (ast.unparse(node).partition(".") for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return names + [f"{imported.get(first, first)}.{rest}" for first, _, rest in paths]


def _constants(tree: ast.Module) -> dict[str, object]:
    """Return the upper-case constants of a module, with those that it imports from Paceline."""
    constants: dict[str, object] = {"Frames": frozenset}
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and "._torch." in (node.module or ""):
            path = PACKAGE.parent.joinpath(*node.module.split(".")).with_suffix(".py")
            if names := [alias.name for alias in node.names if alias.name.isupper()]:
                others = _constants(ast.parse(path.read_text()))
                constants |= {name: others[name] for name in names}
        elif isinstance(node, ast.Assign) and (name := ast.unparse(node.targets[0])).isupper():
            constants[name] = _value(node.value, constants)
    return constants


def _value(node: ast.expr, constants: dict[str, object]) -> object:
    """Evaluate an expression, or return None if it needs more than the constants."""
    with suppress(NameError, TypeError, AttributeError):
        return eval(compile(ast.Expression(node), "<source>", "eval"), constants | {"__builtins__": {}})
    return None


def _strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, tuple | list | set | frozenset | dict):
        for each in value:
            yield from _strings(each)
