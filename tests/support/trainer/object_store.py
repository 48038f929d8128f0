"""Helpers for trainer/training/checkpoint/test_object_store.py and the tests that build on it."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.s3 import Hook, Proxy, S3Server


@contextmanager
def proxy(server: S3Server, *hooks: Hook) -> Iterator[Proxy]:
    started = Proxy(server.endpoint, *hooks)
    try:
        yield started
    finally:
        started.close()
