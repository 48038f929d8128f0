"""The device's operators, which run the CPU's kernels on its memory, and its autocast rules."""

from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import torch
from torch.utils._device import _device_constructors

from torch_sim import deferred, memory, module
from torch_sim.copies import copy
from torch_sim.memory import CPU, CPU_KERNELS, DEVICE_TYPE, adopt, alias, is_on_device
from torch_sim.timeline import current_stream

aten = torch.ops.aten
KEY = "PrivateUse1"
VIEWS = (
    aten.as_strided.default,
    aten.view.default,
    aten._reshape_alias.default,
    aten.unfold.default,
    aten.view_as_real.default,
    aten.view_as_complex.default,
    aten.set_.source_Storage_storage_offset,
    aten.set_.source_Storage,
    aten.set_.source_Tensor,
)
# These have a generic kernel, which the fallback would not replace.
OVERRIDDEN = (
    aten.convolution.default,
    aten.convolution_backward.default,
    aten.native_layer_norm.default,
    aten.native_group_norm.default,
)
SYNCHRONIZING = {aten._local_scalar_dense, aten.equal, aten.nonzero, aten.masked_select, aten._unique2}
INDEXING = {aten.index, aten.index_put_, aten._index_put_impl_}  # These accept indices on the CPU.
LOWER_PRECISION = (aten.linear, aten.matmul, aten.mm, aten.addmm, aten.bmm, aten.conv1d, aten.conv2d)
FULL_PRECISION = (aten.cross_entropy_loss, aten.mse_loss, aten.layer_norm)
_libraries = []


def register():
    kernels = torch.library.Library("aten", "IMPL")
    fallbacks = torch.library.Library("_", "IMPL")
    _libraries.extend([kernels, fallbacks])
    fallbacks.fallback(run, KEY)
    for operator in VIEWS:
        kernels.impl(operator, partial(operator.redispatch, CPU_KERNELS), KEY)
    for operator in OVERRIDDEN:
        kernels.impl(operator, partial(run, operator), KEY)
    kernels.impl("_copy_from", copy, KEY)
    kernels.impl("_to_copy", to_copy, KEY)
    kernels.impl("resize_", resize, KEY)
    torch.Tensor.record_stream = memory.record_stream
    torch.Tensor.pin_memory = lambda tensor, device=None: memory.pin(tensor.clone())
    torch.Tensor.is_pinned = memory.is_pinned
    _device_constructors()  # It caches the real torch.empty, which must keep following the default device.
    torch.empty = memory.empty
    _replace_for_storages("clone", _copy_to_device)
    _replace_for_storages("resize_", memory.resize_storage)
    _replace_for_storages("size", lambda storage: storage.allocation.nbytes)
    torch.serialization.register_package(1, lambda storage: None, load)
    fallbacks.fallback(torch.library.fallthrough_kernel, f"Autocast{KEY}")
    for operator in (*LOWER_PRECISION, *FULL_PRECISION):
        kernels.impl(operator.default, partial(autocast, operator), f"Autocast{KEY}")


def _replace_for_storages(name, replacement):
    original = getattr(torch.UntypedStorage, name)

    def method(storage, *arguments):
        return (replacement if hasattr(storage, "allocation") else original)(storage, *arguments)

    setattr(torch.UntypedStorage, name, method)


def run(operator, *arguments, **options):
    """Run an operator on the CPU, and return its results on the device."""
    stream = current_stream()
    aliases = {}

    def to_host(value):
        if isinstance(value, list | tuple):
            return type(value)(map(to_host, value))
        if is_on_device(value):
            host = alias(value, stream)
            aliases[id(host)] = host, value
            return host
        if isinstance(value, torch.Tensor) and value.dim() and operator.overloadpacket not in INDEXING:
            raise RuntimeError(f"Expected all tensors to be on the same device, but {operator} got sim:0 and cpu")
        if isinstance(value, torch.Tensor):
            return value.clone()  # The operator may run later.
        return CPU if isinstance(value, torch.device) else value

    def to_device(value):
        if isinstance(value, list | tuple):
            return type(value)(map(to_device, value))
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) not in aliases:
            return adopt(value)
        tensor = aliases[id(value)][1]
        return tensor if tensor.shape == value.shape else adopt(value, into=tensor)  # An `out` argument was resized.

    try:
        host_arguments = [*map(_as_declared, to_host(arguments), operator._schema.arguments)]
        host_options = {name: to_host(value) for name, value in options.items()}
        if operator.overloadpacket in SYNCHRONIZING:
            stream.synchronize()
        elif stream.is_blocked and aliases:
            with suppress(deferred.MustWait):
                return to_device(deferred.queue(stream, operator, host_arguments, host_options))
            stream.submit().computed()
        else:
            stream.submit()
        with _device_generator() if torch.Tag.nondeterministic_seeded in operator.tags else nullcontext():
            return to_device(operator(*host_arguments, **host_options))
    finally:
        aliases.clear()  # The recursive functions form a cycle, which would keep the memory allocated.


def _as_declared(value, declared):
    """Wrap a number that the dispatcher has unwrapped for Python, although the operator takes a tensor."""
    if isinstance(value, int | float) and isinstance(declared.type, torch.TensorType):
        return torch.tensor(value, dtype=torch.float64 if isinstance(value, float) else None, device=CPU)
    return value


def load(storage, location):
    """Move a storage that torch.load has read to the device, if it was saved from there."""
    if not location.startswith(DEVICE_TYPE):
        return None
    return _copy_to_device(storage)


def _copy_to_device(storage):
    """Copy a storage without asking for the device's allocator, which a backend in Python does not have."""
    content = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return content.to(DEVICE_TYPE, copy=True).untyped_storage()


@contextmanager
def _device_generator():
    host_state = torch.get_rng_state()
    torch.set_rng_state(module.generator.get_state())
    try:
        yield
    finally:
        module.generator.set_state(torch.get_rng_state())
        torch.set_rng_state(host_state)


def to_copy(tensor, *, dtype=None, device=None, non_blocking=False, memory_format=None, **_):
    target = torch.empty_like(tensor, dtype=dtype, device=device, memory_format=memory_format or torch.preserve_format)
    if non_blocking and target.is_cpu:
        memory.pin(target)
    return target if target.is_meta else copy(tensor, target, non_blocking)


def resize(tensor, size, memory_format=None):
    larger = torch.empty(size, dtype=tensor.dtype, device=CPU, memory_format=memory_format)
    if larger.numel() <= tensor.numel():
        return aten.resize_.default.redispatch(CPU_KERNELS, tensor, size, memory_format=memory_format)
    if tensor.numel():
        current_stream().submit().computed()
        larger.view(-1)[: tensor.numel()] = alias(tensor).reshape(-1)
    return adopt(larger, into=tensor)


def autocast(operator, *arguments, **options):
    dtype = torch.get_autocast_dtype(DEVICE_TYPE) if operator in LOWER_PRECISION else torch.float32

    def cast(value):
        eligible = is_on_device(value) and value.is_floating_point() and value.dtype is not torch.float64
        return value.to(dtype) if eligible else value

    with torch.autocast(DEVICE_TYPE, enabled=False):
        return operator.default(*map(cast, arguments), **options)
