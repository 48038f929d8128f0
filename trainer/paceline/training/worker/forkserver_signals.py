"""Imported only by multiprocessing's fork server: make it outlive SIGTERM. It exits with the worker in any case."""

import os
import signal


def _ignore(*_: object) -> None:
    """Do nothing. Unlike SIG_IGN, a handler is not inherited by programs that are started."""


def _restore_default() -> None:
    if signal.getsignal(signal.SIGTERM) is _ignore:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


signal.signal(signal.SIGTERM, _ignore)
os.register_at_fork(after_in_child=_restore_default)
