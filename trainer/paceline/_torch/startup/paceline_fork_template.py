"""A template process of `paceline run`: it imports torch once, and forks servers and workers on request.

It runs as a script, with the environment and working directory of its forks (see paceline/launcher/forking). Each fork
returns from `serve`, runs its program at the top level of this file, and exits through Python's normal shutdown.
"""

import ctypes
import fcntl
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import threading
import warnings
from importlib.machinery import PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

import paceline_deferred_compiler  # type: ignore[import-not-found]  # It is next to this file.

Request = dict[str, Any]
PR_SET_PDEATHSIG = 1  # linux/prctl.h
ROOM = "PACELINE_ROOM"
MAX_REQUEST_BYTES = 64 << 10
MAX_DESCRIPTORS = 8
PID_BYTES = 4
libc = ctypes.CDLL(None)


def serve(connection: socket.socket) -> Request:
    """Answer requests until the runner closes the connection. Returns only in a fork, once that is set up."""
    output = os.memfd_create("output")  # What the imports print. Each fork prints it again.
    os.dup2(output, 1)
    os.dup2(output, 2)
    own_descriptors = _descriptors()
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, MAX_DESCRIPTORS)
        if not message:
            os._exit(0)
        request: Request = json.loads(message)
        if "modules" in request:
            _import(request["modules"])
            # An open file may be a GPU's device, and threads do not survive a fork.
            is_clean = _descriptors() == own_descriptors and threading.active_count() == 1
            is_safe = is_clean and not sys.modules["torch"].cuda.is_initialized()
            connection.send(b"1" if is_safe and not _shadows_module(request["first_path"]) else b"0")
        elif _fork_orphan():
            printed = os.pread(output, os.fstat(output).st_size, 0)
            os.setsid()
            _show_in_proc(request)  # From here on, the watchdog finds this process.
            connection.close()
            os.close(output)
            _take_descriptors(descriptors, request["descriptors"])
            os.write(1, os.getpid().to_bytes(PID_BYTES) + printed)  # This fails if the runner has been killed.
            return request
        for descriptor in descriptors:
            os.close(descriptor)


def _descriptors() -> set[str]:
    return set(os.listdir("/proc/self/fd"))


def _import(modules: list[str]) -> None:
    """Import as sitecustomize.py makes a worker do it. An error ends the template."""
    gc.disable()
    for module in modules:
        importlib.import_module(module)
        paceline_deferred_compiler.defer()
    gc.freeze()
    gc.enable()
    sys.stdout.flush()
    sys.stderr.flush()


def _shadows_module(folder: str | None) -> bool:
    """Return True if a new interpreter would import one of the loaded modules from this folder instead."""
    if folder is None:
        return False
    for name in {entry.partition(".")[0] for entry in os.listdir(folder)} & sys.modules.keys() - {"__main__"}:
        spec = PathFinder.find_spec(name, [folder])
        if spec is not None and spec.origin not in (None, getattr(sys.modules[name], "__file__", None)):
            return True
    return False


def _fork_orphan() -> bool:
    """Fork a process that the runner adopts. Returns True in it, once it has been adopted, and False here."""
    adopted, signal_adoption = os.pipe()
    # Python warns of the threads of OpenBLAS and jemalloc, which handle forks themselves.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        middle = os.fork()
        if middle == 0 and os.fork():
            os._exit(0)
    if middle and os.waitpid(middle, 0)[1]:
        os._exit(1)  # The second fork failed. The runner notices this exit.
    os.close(signal_adoption)
    if middle == 0:
        os.read(adopted, 1)
    os.close(adopted)
    return middle == 0


def _show_in_proc(request: Request) -> None:
    """Overwrite the padding of the command line and environment, which `ps` and the watchdog read in /proc."""
    with open("/proc/self/stat", "rb") as stat:
        start, end = map(int, stat.read().rpartition(b")")[2].split()[45:47])  # arg_start and arg_end
    _overwrite(start, end - start, request["command"])
    libc.getenv.restype = ctypes.c_void_p
    address = libc.getenv(ROOM.encode()) - len(f"{ROOM}=")
    size = len(f"{ROOM}={os.environ.pop(ROOM)}")
    _overwrite(address, size, [f"{name}={value}" for name, value in request["variables"].items()])


def _overwrite(address: int, size: int, words: list[str]) -> None:
    ctypes.memmove(address, b"\0".join(map(os.fsencode, words)).ljust(size, b"\0"), size)


def _take_descriptors(received: list[int], numbers: list[int]) -> None:
    """Give the received descriptors the numbers that they have in the runner. Standard error joins standard output."""
    above = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(*received, *numbers) + 1) for descriptor in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(above, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.dup2(1, 2)


def become(request: Request, hooks_folder: str) -> dict[str, Any]:
    """Do what a new interpreter and its imports would do for this request. Returns the globals of `__main__`."""
    os.environ.update(request["variables"])
    if request["umask"] >= 0:
        os.umask(request["umask"])
    sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()  # Python's own generator is reseeded by the fork.
    sys.modules["multiprocessing"].current_process().authkey = os.urandom(32)
    main = ModuleType("__main__")
    vars(main).update(__builtins__=sys.modules["builtins"], __annotations__={})
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main
    arguments = request["arguments"]
    sys.executable = request["executable"]
    sys.orig_argv = request["command"]
    sys.argv = ["-m", *arguments[2:]] if arguments[0] == "-m" else list(arguments)
    importlib.invalidate_caches()
    if os.environ.get("PYTHONPATH", "").startswith(hooks_folder):
        sys.path.insert(0, hooks_folder)
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")
    if request["first_path"] is not None:
        sys.path.insert(0, request["first_path"])
    return vars(main)


def run(arguments: list[str], main: dict[str, Any]) -> None:
    """Run a script, or `-m` and a module, as `__main__`."""
    if arguments[0] == "-m":
        runpy._run_module_as_main(arguments[1])  # type: ignore[attr-defined]  # Python itself calls this for -m.
        return
    path = os.path.join(os.getcwd(), arguments[0])
    main.update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
    with open(path, "rb") as file:
        source = file.read()
    exec(compile(source, path, "exec", dont_inherit=True), main)  # noqa: S102


if __name__ == "__main__":
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)  # Do not finish a long import for a runner that was killed.
    template = sys.modules["__main__"]  # Keeps these globals alive once the program has its own `__main__`.
    del sys.path[0]
    requested = serve(socket.socket(fileno=int(sys.argv[1])))
    program_globals = become(requested, os.path.dirname(__file__))
    try:
        run(requested["arguments"], program_globals)
    except BaseException as error:
        while error.__traceback__ and error.__traceback__.tb_frame.f_globals is globals():
            error.__traceback__ = error.__traceback__.tb_next  # The user's traceback starts in the program.
        raise
