"""Keep torch's TCPStore on the loopback interface in a local run. It has no authentication.

torch listens on all interfaces, whatever host it is given, unless it gets a socket that is already bound.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

HOST = "127.0.0.1"
POSITIONAL = ("host_name", "port", "world_size", "is_master", "timeout", "wait_for_workers", "multi_tenant")
LISTENER = "master_listen_fd"


def with_private_stores(run: Callable[[ModuleType], None], module: ModuleType) -> None:
    """Wrap the import of `torch.distributed`, so that its stores listen and connect on the loopback interface."""
    run(module)
    store_class = getattr(module, "TCPStore", None)
    if store_class is not None and LISTENER in store_class.__init__.__doc__:  # torch 2.0 takes no socket.
        store_class.__init__ = _on_loopback(store_class.__init__)


def _on_loopback(original: Callable[..., None]) -> Callable[..., None]:
    def init(self: Any, *arguments: Any, **keywords: Any) -> None:
        given = {**dict(zip((*POSITIONAL, LISTENER, "use_libuv"), arguments)), **keywords}
        if given.get(LISTENER) is None and _is_this_machine(given.get("host_name")):
            given["host_name"] = HOST
            if given.get("is_master"):
                # If the port is taken, torch shares this process's own server, or raises its usual error.
                with suppress(OSError, OverflowError, KeyError, TypeError):
                    listener = socket.create_server((HOST, given["port"]), backlog=socket.SOMAXCONN)
                    given["port"] = listener.getsockname()[1]
                    given[LISTENER] = listener.detach()
        try:
            original(self, **given)
        except NotImplementedError:  # In an older torch, such as 2.4, only the server without libuv takes a socket.
            original(self, **{**given, "use_libuv": False})

    return init


def _is_this_machine(host: Any) -> bool:
    """Return True if a name has an address of this machine, as the host name that torchrun announces does."""
    with suppress(OSError, TypeError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return True
    return False
