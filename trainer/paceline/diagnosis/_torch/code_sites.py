"""Read a thread's stack cheaply. Each frame is annotated with its code's owner, its callee and its enclosing loops."""

from __future__ import annotations

import builtins
import dis
import inspect
import multiprocessing
import os
import sys
import threading
from enum import Enum, auto
from functools import lru_cache
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

import torch

from paceline.base._torch.introspection import qualified_name
from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis._torch.thread_stacks import STANDARD_LIBRARY
from paceline_core.backports import dataclass

MAX_FRAMES = 500  # The innermost ones.
MAX_SITES = 20_000
PACKAGE = f"{Path(__file__).parents[2]}/"
CALLER_FRAMES = 20
ROOTS = ("LOAD_GLOBAL", "LOAD_NAME")
ATTRIBUTES = ("LOAD_ATTR", "LOAD_METHOD")
Loop = tuple[int, int]  # The id of the code, and the loop's first offset.


class Owner(Enum):
    """The origin of a frame's code: the user, torch, Paceline or another library."""

    USER = auto()
    TORCH = auto()
    PACELINE = auto()
    LIBRARY = auto()


@dataclass(frozen=True, eq=False, slots=True)
class Site:
    """The bytecode instruction that one stack frame is executing.

    `file` is relative to the working directory or to site-packages, if it is inside one of them.
    """

    owner: Owner
    module: str
    file: str
    line: int
    function: str
    callee: str = ""  # The name of the function that it calls, unless that seems to be an operator of torch.
    uses_torch: bool = False
    loops: tuple[Loop, ...] = ()  # Outermost first. Only the user's are known.
    is_closure: bool = False  # As the functions of decorators are.


class StackReader:
    """A reader of one thread's stack, for use by one other thread."""

    def __init__(self, thread: int) -> None:
        self._thread = thread
        self._sites: dict[tuple[int, int], tuple[Site, CodeType]] = {}  # The code is kept, so that its id stays unique.
        self._own: dict[tuple[int, ...], tuple[Site, ...]] = {}
        self._folder = os.getcwd() + os.sep
        self._is_stub, main = _main_program()
        self._main_package = f"{main}." if main else None  # An installed program is the user's too.

    def read(self) -> tuple[Site, ...]:
        """Return the stack, outermost first. It is empty if the thread has ended."""
        return self._read(self._thread)

    def read_own(self) -> tuple[Site, ...]:
        """Return the caller's stack without Paceline's innermost frames.

        If the caller is not the training thread, its frames follow those of the training thread. For speed, all calls
        whose innermost CALLER_FRAMES frames are equal share one cached stack.
        """
        places: list[int] = []
        frame = sys._getframe().f_back
        for _ in range(CALLER_FRAMES):
            if frame is not None:
                places += id(frame.f_code), frame.f_lasti
                frame = frame.f_back
        if (key := tuple(places)) not in self._own:
            if len(self._own) >= MAX_SITES:
                self._own.clear()
            sites = [site for each in dict.fromkeys((self._thread, threading.get_ident())) for site in self._read(each)]
            while sites and sites[-1].owner is Owner.PACELINE:
                sites.pop()
            self._own[key] = tuple(sites)
        return self._own[key]

    def _read(self, thread: int) -> tuple[Site, ...]:
        sites: list[Site] = []
        for code, offset, scope in thread_stacks.positions(thread)[:MAX_FRAMES]:
            key = id(code), offset
            if (known := self._sites.get(key)) is None:
                if len(self._sites) >= MAX_SITES:
                    self._sites.clear()
                known = self._sites[key] = self._site(code, offset, scope, is_innermost=not sites), code
            sites.append(known[0])
        return tuple(reversed(sites))

    def _site(self, code: CodeType, offset: int, scope: dict[str, Any], is_innermost: bool) -> Site:
        module = str(scope.get("__name__", ""))
        owner = self._owner(code.co_filename, module)
        file = code.co_filename.rpartition("-packages/")[2].removeprefix(STANDARD_LIBRARY[0]).removeprefix(self._folder)
        # A comprehension or lambda gets the name of the function around it.
        names = qualified_name(code, scope).split(".")
        function = ".".join(name for name in names if not name.startswith("<")) or "<module>"
        is_decoded = owner is Owner.USER or (is_innermost and owner is Owner.LIBRARY)
        callee = _callee(code, offset, scope) if is_decoded else ""
        loops = _loops(code, offset) if owner is Owner.USER else ()
        is_closure = "<locals>" in names or (sys.version_info < (3, 11) and bool(code.co_flags & inspect.CO_NESTED))
        line = thread_stacks.line_at(code, offset)
        return Site(owner, module, file, line, function, callee, "torch" in scope, loops, is_closure)

    def _owner(self, path: str, module: str) -> Owner:
        package = module.partition(".")[0]
        if package == "torch" or path.startswith("<eval_with_key>"):  # This includes the code that it generates.
            return Owner.TORCH
        if module == "__main__" and (self._is_stub or (path == "<string>" and multiprocessing.parent_process())):
            return Owner.LIBRARY
        if module.startswith("paceline.examples") or module == "__main__":
            return Owner.USER
        if path.startswith(PACKAGE) or package == "paceline_core":
            return Owner.PACELINE
        if self._main_package and module.startswith(self._main_package):
            return Owner.USER
        return Owner.LIBRARY if "-packages/" in path or path.startswith((*STANDARD_LIBRARY, "<")) else Owner.USER


def _main_program() -> tuple[bool, str | None]:
    """Return whether `__main__` is only a console-script wrapper, and the name of the running program's package."""
    main = vars(sys.modules["__main__"])
    functions = [value for value in list(main.values()) if isinstance(value, FunctionType)]
    is_command = Path(main.get("__file__") or "").parent.name == "bin" and not Path(main["__file__"]).suffix
    if is_command and len(functions) == 1 and functions[0].__module__ != "__main__":
        return True, functions[0].__module__.rpartition(".")[0]
    return False, main.get("__package__")


@lru_cache(maxsize=64)
def _instructions(code: CodeType) -> list[dis.Instruction]:
    return list(dis.get_instructions(code))


def _loops(code: CodeType, offset: int) -> tuple[Loop, ...]:
    # Before Python 3.11, a loop ends with an absolute jump.
    jumps = (each for each in _instructions(code) if "JUMP_BACKWARD" in each.opname or each.opcode in dis.hasjabs)
    return tuple(sorted({(id(code), each.argval) for each in jumps if each.argval <= offset <= each.offset}))


def _callee(code: CodeType, offset: int, scope: dict[str, Any]) -> str:
    """Return the name of the function that an instruction calls, such as `time.sleep`, or "".

    The bytecode is decoded because a native function has no stack frame.
    """
    instructions = [each for each in _instructions(code) if each.offset <= offset]
    if not instructions or "CALL" not in instructions[-1].opname:
        return ""
    chain = [each for each in _loading_function(instructions) if each.opname in ROOTS + ATTRIBUTES]
    if not chain:
        return ""
    names = [str(each.argval) for each in chain]
    root = scope.get(names[0], vars(builtins).get(names[0])) if chain[0].opname in ROOTS else None
    if type(root) is ModuleType:
        name = ".".join([root.__name__, *names[1:]])
    elif type(root) in (BuiltinFunctionType, type) and len(names) == 1:
        name = f"{root.__module__ or 'torch'}.{names[0]}".removeprefix("builtins.")
    else:
        name = "" if hasattr(torch.Tensor, names[-1]) or chain[-1].opname in ROOTS else names[-1]
    # A wait for a stream is no operator, and the wrapper that times it leaves no frame of torch.
    return "" if name.startswith("torch.") and names[-1] != "wait_event" else name


def _loading_function(instructions: list[dis.Instruction]) -> list[dis.Instruction]:
    """Return the instructions that load the function called by the last instruction, without its arguments."""
    if sys.version_info >= (3, 11):  # They start at the same place in the source as the call.
        starts = [each.positions and (each.positions.lineno, each.positions.col_offset) for each in instructions]
        return [each for index, each in enumerate(instructions) if starts[index] == starts[-1]]
    # Older code has no columns. Walk back until the instructions push one value in all, which is the call's result.
    loading = []
    pushed = 0
    for each in reversed(instructions):
        if each.opname == "RETURN_VALUE":  # The compiler has copied the call into the branches of an argument.
            break
        # Only one branch of a conditional expression pushes its value.
        pushed += -1 if each.opname == "JUMP_FORWARD" else dis.stack_effect(each.opcode, each.arg, jump=False)
        if pushed == 1:
            return [each, *reversed(loading)]
        if pushed == 0 and each.opname in ATTRIBUTES:
            loading.append(each)
    return []
