"""Parse YAML within limits, because a tiny document can exhaust memory or never finish loading.

The limits are checked before any data is constructed: on parser events for the literal text, and on nodes for what
aliases expand to.
"""

import re
from collections.abc import Iterator
from typing import Any

import yaml

from paceline.base.terminal.text import printable

MAX_NODES = 20_000  # Keys, values, lists and mappings per file, with aliases expanded.
MAX_DEPTH = 64
MAX_DIGITS = 40  # Characters per number. Parsing a million digits is slow.
_TAG = "tag:yaml.org,2002:"
_PLAIN = {_TAG + kind for kind in ("str", "int", "float", "bool", "null", "timestamp", "seq", "map", "merge")}
_NUMBERS = (_TAG + "int", _TAG + "float")
_CONTROL = re.compile(r"[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_TAB = re.compile(r" *\t")  # Matches a tab in a line's indentation.
_Loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # The C loader is about ten times faster.


class BadYaml(ValueError):
    """An error in the YAML text, with its 1-based `line`."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


def compose(text: str) -> list[yaml.Node]:
    """Parse a text into one node tree per document. Raises BadYaml."""
    control = _CONTROL.search(text)
    if control:
        line = text.count("\n", 0, control.start()) + 1
        raise BadYaml(line, f"not valid YAML: holds the control character U+{ord(control[0]):04X}; remove it")
    try:
        _check_events(text)
        documents = [node for node in yaml.compose_all(text, Loader=_Loader) if node is not None]
        for node in documents:
            _Expansion().size(node)
            _check_nodes(node)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        if error.problem == "exceeded maximum nesting depth":  # Newer versions of PyYAML may notice this first.
            raise BadYaml(line, f"is nested deeper than {MAX_DEPTH} levels") from None
        has_tab = any(_TAB.match(source_line) for source_line in text.split("\n")[line - 1 : line])
        reason = "the line is indented with a tab; use spaces" if has_tab else printable(str(error.problem))
        raise BadYaml(line, f"not valid YAML: {reason}") from None
    except yaml.YAMLError as error:
        raise BadYaml(1, f"not valid YAML: {printable(str(error))}") from None
    return documents


def objects(document: yaml.Node) -> list[yaml.Node]:
    """Return a document's objects as kubectl reads them: none if it is empty, the items of a `List`, or else itself."""
    fields = {key.value: value for key, value in document.value} if isinstance(document, yaml.MappingNode) else {}
    if "kind" in fields and fields["kind"].value == "List" and isinstance(fields.get("items"), yaml.SequenceNode):
        return list(fields["items"].value)
    return [] if document.value == "" else [document]


def data(document: yaml.Node) -> Any:
    """Convert a document to JSON-compatible data. Raises BadYaml."""
    loader = _PlainData("")
    try:
        return loader.construct_document(document)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise BadYaml(line, f"not valid YAML: {printable(str(error.problem))}") from None
    finally:
        loader.dispose()


def check_finite(document: yaml.Node) -> None:
    """Raise BadYaml for a non-finite number, which JSON, and therefore Kubernetes, cannot represent."""
    for node in nodes(document):
        if node.tag == _TAG + "float" and node.value.lower().lstrip("+-") in (".inf", ".nan"):
            raise BadYaml(_line(node), f"`{node.value}` is not finite; quote it if it is a string")


class _PlainData(yaml.SafeLoader):
    """A loader that reports the line of an unreadable value and keeps dates as strings, as Kubernetes does."""

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            value = super().construct_object(node, deep)
        except (ValueError, ArithmeticError, TypeError) as error:
            shown = printable(str(node.value), 60)
            raise BadYaml(_line(node), f"`{shown}` cannot be read ({error}); quote it if it is a string") from None
        return node.value if node.tag == _TAG + "timestamp" else value


class _Expansion:
    """A counter of a document's nodes and depth, with all aliases expanded."""

    def __init__(self) -> None:
        self._sizes: dict[int, tuple[int, int]] = {}  # (nodes, depth) by node ID
        self._open: set[int] = set()

    def size(self, node: yaml.Node) -> tuple[int, int]:
        if id(node) in self._sizes:
            return self._sizes[id(node)]
        if id(node) in self._open:
            raise BadYaml(_line(node), "an alias refers to its own parent: remove the recursion")
        self._open.add(id(node))
        nodes = 1
        depth = 0
        for child in _children(node):
            child_nodes, child_depth = self.size(child)
            nodes = nodes + child_nodes
            depth = max(depth, child_depth)
        self._open.discard(id(node))
        if nodes > MAX_NODES:
            raise BadYaml(_line(node), f"its aliases expand to more than {MAX_NODES:,} values: shorten it")
        if depth >= MAX_DEPTH:
            raise BadYaml(_line(node), f"is nested deeper than {MAX_DEPTH} levels")
        self._sizes[id(node)] = nodes, depth + 1
        return self._sizes[id(node)]


def _check_events(text: str) -> None:
    depth = 0
    for count, event in enumerate(yaml.parse(text, Loader=_Loader)):
        line = event.start_mark.line + 1  # type: ignore[union-attr]
        if count > 2 * MAX_NODES:
            raise BadYaml(line, f"holds more than {MAX_NODES:,} values: is it a manifest?")
        if isinstance(event, yaml.CollectionStartEvent):
            depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            depth -= 1
        if depth > MAX_DEPTH:
            raise BadYaml(line, f"is nested deeper than {MAX_DEPTH} levels")


def _check_nodes(document: yaml.Node) -> None:
    """Check what only the node tree shows: keys, tags and the length of numbers."""
    for node in nodes(document):
        if node.tag not in _PLAIN:
            raise BadYaml(_line(node), f"the tag {printable(node.tag, 60)} is not supported in a manifest; remove it")
        if node.tag in _NUMBERS and len(node.value) > MAX_DIGITS:
            raise BadYaml(_line(node), f"a number has more than {MAX_DIGITS} characters; quote it if it is a string")
        if isinstance(node, yaml.MappingNode):
            _check_keys(node)


def _check_keys(mapping: yaml.MappingNode) -> None:
    seen: set[str] = set()
    for key, _ in mapping.value:
        if not isinstance(key, yaml.ScalarNode):
            raise BadYaml(_line(key), "a key is a list or a mapping, but must be a string")
        if key.tag not in (_TAG + "str", _TAG + "merge"):
            kind = key.tag.removeprefix(_TAG)
            raise BadYaml(_line(key), f"the key `{printable(key.value, 60)}` is of type {kind}: quote it")
        if key.value in seen:
            raise BadYaml(_line(key), f"duplicate key `{printable(key.value, 60)}`")
        seen.add(key.value)


def nodes(document: yaml.Node) -> Iterator[yaml.Node]:
    """Yield each node once, even if it has aliases."""
    waiting = [document]
    seen = set()
    while waiting:
        node = waiting.pop()
        if id(node) not in seen:
            seen.add(id(node))
            yield node
            waiting += _children(node)


def _children(node: yaml.Node) -> Iterator[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            yield key
            yield value
    elif isinstance(node, yaml.SequenceNode):
        yield from node.value


def _line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1
