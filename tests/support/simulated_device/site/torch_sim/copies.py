"""Copies to, from and within the device. One with pinned memory lasts until the host has seen it end."""

from functools import partial

import torch

from torch_sim.memory import alias, is_on_device, is_pinned, usage
from torch_sim.timeline import clock, current_stream


def copy(source, target, non_blocking=False):
    stream = current_stream()
    if is_on_device(source) and is_on_device(target):
        stream.submit(partial(alias(target, stream).copy_, alias(source, stream)))
    elif is_on_device(target):
        _upload(source.detach(), alias(target, stream), stream, non_blocking)
    else:
        _download(alias(source, stream), target, stream, non_blocking)
    return target


def _upload(source, target, stream, non_blocking):
    usage.copied["to device"] += target.nbytes
    content = source.clone()
    end = stream.submit(partial(target.copy_, content))
    if not non_blocking:
        clock.wait(end)
    elif is_pinned(source):
        clock.add_transfer(end, source, partial(_check_unchanged, source, content))


def _check_unchanged(source, content):
    if not torch.equal(*(each.contiguous().view(-1).view(torch.uint8) for each in (source, content))):
        clock.fail("pinned memory was changed before its upload had ended")


def _download(source, target, stream, non_blocking):
    usage.copied["to host"] += source.nbytes
    if not (non_blocking and is_pinned(target)):
        stream.synchronize()
        target.copy_(source)
        return
    content = torch.empty_like(source)
    end = stream.submit(partial(content.copy_, source))
    # Uploads from the target that precede this copy will have read it by then.
    clock.end_transfers(lambda other, read: read is not None and _overlap(read, target) and other.is_within(end.order))
    later = target.data  # It has a version counter of its own.
    later.fill_(float("nan") if target.is_floating_point() else 85)
    clock.add_transfer(end, None, partial(later.copy_, content))


def _overlap(first, second):
    return first.data_ptr() < second.data_ptr() + second.nbytes and second.data_ptr() < first.data_ptr() + first.nbytes
