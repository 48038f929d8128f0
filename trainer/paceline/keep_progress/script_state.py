"""Find, save and restore the state that a script keeps in attributes, and that its framework's checkpoints leave out.

The search starts at the callbacks, the trainer and the model. It follows containers, modules, and objects that the user
has defined or that have a `state_dict`. Each plain value that it reaches has a path, such as `Average.weight`. A save
holds the values that have changed since the training began. Global variables and closures are not seen.
"""

from __future__ import annotations

import dis
import inspect
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, Dataset

from paceline.keep_progress import generators, plain_values
from paceline.keep_progress.fingerprints import digest

FRAMEWORKS = ("torch", "transformers", "peft", "deepspeed", "lightning", "pytorch_lightning", "lightning_fabric")
MAX_DEPTH = 12
SMALL_ELEMENTS = 1 << 14
SMALL_ITEMS = 100
MAX_ITEMS = 10_000  # A larger container of objects is data.
# A reading means nothing in another process.
CLOCK = re.compile(r"(^|_)(time|timestamp|clock|start|started|t0|tic)($|_)")
NOT_RESTORABLE = "{path} was created during the training, so a restart could not restore it; create it before"
DIFFERS = "{path} differs from the saved one"


class Slot(NamedTuple):
    """The attribute or item that holds one value. `parent` is the path of its owner."""

    owner: Any
    key: Any
    value: Any
    parent: str


class FoundState(NamedTuple):
    """The result of one search, by path."""

    slots: dict[str, Slot]  # The plain values and the generators.
    owners: dict[str, Any]  # The objects that the search has entered.
    opaque: dict[str, str]  # The parent of each object that it has not entered.


class ScriptState:
    """The state below some named roots, from the beginning of one training on.

    All attributes of the `callbacks` count. Of other objects, only `own_attributes` do. The tensors of `model` are left
    out, because the framework saves them.
    """

    def __init__(self, callbacks: Sequence[object], others: Mapping[str, object], model: torch.nn.Module) -> None:
        self._callbacks = callbacks
        self._others = others
        self._model = model
        found = self._search(enters_dicts=True)
        self._first = {path: _digest(slot.value) for path, slot in found.slots.items()}
        self._first_objects = {*found.owners, *found.opaque}
        self._changed: set[str] = set()

    def problem(self) -> str:
        """Return why a restart could not restore the state as it is now, or "" if it could."""
        slots, owners, opaque = self._search()
        # A restored flag may say that an object, such as an open file, exists already.
        flags = (slot for path, slot in slots.items() if slot.value is True and digest(True) != self._first.get(path))
        flagged = {slot.parent for slot in flags}
        parents = {slot.parent for slot in slots.values()}
        needed = [path for path in owners if path in parents]
        needed += [path for path, parent in opaque.items() if parent in flagged]
        return next((NOT_RESTORABLE.format(path=path) for path in needed if path not in self._first_objects), "")

    def state_dict(self) -> dict[str, Any]:
        """Return the changed values and the small tensors, and the digests of all tensors."""
        slots = self._search().slots
        digests = {path: _digest(slot.value) for path, slot in slots.items()}
        self._changed |= {path for path in slots if digests[path] != self._first.get(path)}
        tensors = {path: digests[path] for path, slot in slots.items() if isinstance(slot.value, torch.Tensor)}
        # After a restart, a callback may copy the resumed model where it had copied the first one.
        small = {path for path in tensors if slots[path].value.numel() <= SMALL_ELEMENTS}
        changed = {path: _readable(slots[path].value) for path in (self._changed | small) & slots.keys()}
        return {
            "values": [
                (path, slots[path].parent, slots[path].key, plain_values.encode(changed[path])) for path in changed
            ],
            "digests": tensors,
            "constant": sorted(tensors.keys() - self._changed),
        }

    def load_state_dict(self, state: Mapping[str, Any], device: torch.device, is_branch: bool = False) -> None:
        """Restore a result of `state_dict`. Raises ValueError if the state then differs from the saved one.

        A branch keeps its own value of each tensor that the training has never changed, because that is a setting.
        """
        constant = set(state["constant"])
        own = constant if is_branch else set()
        slots, owners, _ = self._search(enters_dicts=True)
        for path, parent, key, encoded in (each for each in state["values"] if each[0] not in own):
            if parent not in owners:
                raise ValueError(NOT_RESTORABLE.format(path=parent))
            current = slots[path].value if path in slots else None
            if generators.is_generator(current):
                generators.set_state(current, plain_values.merged(None, encoded, device))
            elif (value := plain_values.merged(current, encoded, device)) is not current or path not in slots:
                _assign(owners[parent], key, value)
            self._changed |= {path} - constant
        slots = self._search().slots
        for path, expected in state["digests"].items():
            if path not in own and (path not in slots or _digest(slots[path].value) != expected):
                raise ValueError(DIFFERS.format(path=path))

    def _search(self, enters_dicts: bool = False) -> FoundState:
        """Search the state. A small dict that is still plain may get objects later, so it can be entered too."""
        found = slots, owners, opaque = FoundState({}, {}, {})
        trained = {id(each) for each in (*self._model.parameters(), *self._model.buffers())}
        roots = {
            **{path: each for path, each in self._others.items() if each is not None},
            **dict(_named(self._callbacks)),
        }
        seen = {id(each) for each in roots.values()}
        queue = [(path, each, 0) for path, each in roots.items()]
        for path, owner, depth in queue:
            owners[path] = owner
            is_whole = depth == 0 and path not in self._others
            for key, value in _members(owner, is_whole):
                own_path = f"{path}.{key}"
                if (
                    id(value) in trained
                    or _holds_only(value, trained)
                    or (type(value) is float and CLOCK.search(str(key)))
                ):
                    continue
                if generators.is_generator(value) or plain_values.is_plain(value):
                    slots[own_path] = Slot(owner, key, value, path)
                    if enters_dicts and isinstance(value, dict) and len(value) <= SMALL_ITEMS:
                        queue.append((own_path, value, depth + 1))
                elif id(value) not in seen and depth < MAX_DEPTH and _is_followed(value):
                    seen.add(id(value))
                    queue.append((own_path, value, depth + 1))
                elif id(value) not in seen:
                    opaque[own_path] = path
        return found


def own_attributes(owner: object) -> dict[str, Any]:
    """Return the attributes of an object that the script may have set, as opposed to a framework's bookkeeping.

    Those are the ones that other classes assign, and the public ones that no framework's class assigns.
    Of a module, all public ones count, because a script may change one such as a dropout's probability.
    """
    kind: Any = type(owner)
    of_frameworks, of_others = _assigned_names(kind)
    hidden = {"training"} if isinstance(owner, torch.nn.Module) else of_frameworks
    attributes = getattr(owner, "__dict__", {}).items()
    own = of_others - of_frameworks
    return {name: value for name, value in attributes if name in own or not (name.startswith("_") or name in hidden)}


def _named(callbacks: Sequence[object]) -> Iterator[tuple[str, object]]:
    """Yield each callback with its class's name, and a number if several have that name."""
    names = [type(each).__name__ for each in callbacks]
    for index, name in enumerate(names):
        yield name + (f"[{names[:index].count(name)}]" if names.count(name) > 1 else ""), callbacks[index]


def _members(owner: Any, is_whole: bool) -> list[tuple[Any, Any]]:
    if isinstance(owner, dict):
        return [(key, value) for key, value in owner.items() if isinstance(key, (str, int))]
    if isinstance(owner, (list, tuple)):
        return list(enumerate(owner))
    members = list((vars(owner) if is_whole else own_attributes(owner)).items())
    if isinstance(owner, torch.nn.Module):
        members += [
            *owner.named_children(),
            *owner.named_parameters(recurse=False),
            *owner.named_buffers(recurse=False),
        ]
    return members


def _holds_only(value: object, tensors: set[int]) -> bool:
    """Return True for a list or dict of the model's own tensors."""
    items = value.values() if isinstance(value, dict) else value if isinstance(value, (list, tuple)) else ()
    return bool(items) and all(id(each) in tensors for each in items)


def _is_followed(value: object) -> bool:
    if isinstance(value, (dict, list, tuple)):
        return len(value) <= MAX_ITEMS
    if isinstance(value, (type, Dataset, DataLoader, torch.optim.Optimizer)) or not hasattr(value, "__dict__"):
        return False
    file = getattr(sys.modules.get(type(value).__module__), "__file__", None) or ""
    is_users = type(value).__module__ == "__main__" or (
        file and "/lib/python3" not in file and "-packages/" not in file
    )
    return hasattr(type(value), "state_dict") or bool(is_users and not type(value).__module__.startswith("paceline."))


def _assign(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, (dict, list)):
        owner[key] = value
    else:
        setattr(owner, key, value)


def _readable(value: Any) -> Any:
    return generators.state_of(value) if generators.is_generator(value) else value


def _digest(value: Any) -> str:
    return digest(_readable(value))


@cache
def _assigned_names(kind: type) -> tuple[frozenset[str], frozenset[str]]:
    """Return the attributes that the methods of a class and its bases assign: in the frameworks, and elsewhere."""
    names = set()
    for member in vars(kind).values():
        functions = (member.fget, member.fset) if isinstance(member, property) else (member,)
        for function in filter(inspect.isfunction, functions):
            instructions = dis.get_instructions(inspect.unwrap(function))
            names |= {each.argval for each in instructions if each.opname == "STORE_ATTR"}
    is_framework = kind.__module__.partition(".")[0] in FRAMEWORKS
    bases = list(map(_assigned_names, kind.__bases__))
    return (
        frozenset(names if is_framework else ()).union(*(each[0] for each in bases)),
        frozenset(() if is_framework else names).union(*(each[1] for each in bases)),
    )
