"""Decide what one stack is doing, and which line is responsible for it. No name in the user's code matters."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from paceline.diagnosis._torch import known_frames
from paceline.diagnosis._torch.code_sites import Loop, Owner, Site
from paceline_core.diagnosis.findings import SourceLocation
from paceline_core.diagnosis.samples import COMPUTING, MAX_DEPTH, MODEL, Activity, Frames

# The following are the starts of module names. One that ends with a colon leaves out its submodules.
TRAINING = ("torch.autograd:", "torch.autograd.graph", "torch.optim.optimizer")  # The backward pass and the optimizer.
UPDATE = (*TRAINING, "torch.optim", "torch.amp", "torch.nn.utils", "torch.distributed", "torch.nn.parallel")
WRITERS = (
    *("torch.serialization", "torch.distributed.checkpoint", "torch.utils.tensorboard", "torch._tensor_str"),
    *("safetensors", "json.encoder", "logging", "tensorboard", "wandb", "mlflow", "matplotlib", "pandas.io.formats"),
)
# The other parts of torch that do something other than compute.
TOOLS = ("torch.utils.data", "torch.profiler", "torch.cuda.memory", "copy", "pickle")
NOT_MODELS = ("torchmetrics", "torchvision.transforms", "kornia.augmentation")  # Although they are nn.Modules.
# These modules wrap a model. Lightning calls a whole training step through one.
WRAPPERS = ("torch.nn.parallel", "lightning", "pytorch_lightning")
PROFILER = "paceline.diagnosis.observe.step_profiler"  # Whatever torch does below it is caused by `paceline profile`.
PLUMBING = (
    *("torch.nn.modules.module", "torch.utils._contextlib", "torch._compile", "torch._dynamo.eval_frame"),
    *("contextlib", "runpy"),
    *(f"paceline.{package}._torch" for package in ("base", "diagnosis", "training", "integrations")),
)
HOOKS = ("collector_pauses", "module_hooks", "fail_safe")
COLLECTIVES = ("torch.distributed.distributed_c10d", "paceline.diagnosis._torch.collective_")
# Other requests await no peer.
GATHERS = frozenset({"paceline.training.control.collectives.store_client:StoreClient.gather"})
SHARDING = ("torch.distributed.fsdp", "torch.distributed.tensor", "torch.distributed.pipelining", "deepspeed")
EXCHANGE = ("torch.nn.parallel.distributed", "torch.distributed.algorithms", "paceline.training.backends")
HANDOVER = ("multiprocessing.resource_sharer", "torch.multiprocessing.reductions")
STREAM_WAITS = ("wait_stream", "wait_event")
ITERATING = ("sum", "any", "all", "min", "max")  # On a tensor, these run one operator for each element.
RECOGNIZED = (
    (known_frames.AWAITS_BATCH, Activity.AWAITING_LOADER),
    (known_frames.STARTS_LOADER, Activity.STARTING_LOADER),
    (known_frames.FETCHES, Activity.FETCHING),
    (known_frames.COMPILES, Activity.COMPILING),
    (known_frames.RECORDS_ANOMALY, Activity.ANOMALY_DETECTION),
)


class StackReading(NamedTuple):
    """The interpretation of one sampled stack: its activity and the line that is responsible.

    A stack that is classified as an operator may later be reclassified as a Python loop, which takes many samples to
    detect.
    """

    activity: Activity = Activity.OPERATOR
    location: SourceLocation | None = None
    call: str = ""
    frames: Frames = ()
    wait: Activity | None = None  # The kind of collective that it is in.
    loops: tuple[Loop, ...] = ()  # The user's loops that it is in, outermost first.
    is_work: bool = False  # Its loops train, or call modules.
    is_users: bool = False  # The user's line is what runs the operators, and not a library or torch's update.
    calls_module: bool = False  # The user's line calls an nn.Module.
    is_loop_body: bool = False  # The innermost loop is in the function of that line.


def awaits_loader(stack: Sequence[Site]) -> bool:
    """Return True if a thread waits for a DataLoader's processes to finish a batch."""
    return _is_in(stack, known_frames.AWAITS_BATCH) and not _has(stack, HANDOVER)


def awaits_device(stack: Sequence[Site]) -> bool:
    """Return True if a thread is in the `synchronize` of a device, a stream or an event."""
    return _called(stack) == "synchronize"


def _called(stack: Sequence[Site]) -> str:
    """Return the bare name of the innermost function."""
    if not stack:
        return ""
    leaf = stack[-1]
    # The methods of torch.Stream and torch.Event are native, and have no frame.
    function = leaf.function if leaf.owner is Owner.TORCH else leaf.callee
    return function.rpartition(".")[2]


@lru_cache(maxsize=4096)
def read(stack: tuple[Site, ...], has_gradients: bool = True) -> StackReading:
    """Return a stack's `StackReading`: what the thread is doing, and which line is responsible."""
    while stack and stack[-1].module.endswith(HOOKS):
        stack = stack[:-1]  # The first Python code after a garbage collection is the hook that times it.
    if not stack:
        return StackReading()
    model = _model_start(stack)
    activity = _activity(stack, is_in_model=model is not None)
    is_inference = model is not None and not has_gradients
    # The line that runs a model without gradients is responsible, and not the model's.
    responsible = stack[: model or None] if is_inference else stack
    own, below = _split(responsible if activity in COMPUTING else stack)
    calls = (_label(site) for site in below if own.owner is Owner.USER and not _is_plumbing(site))
    calls_module = _model_start(below) is not None
    is_foreign = any(site.owner is Owner.LIBRARY for site in below) or (_has(below, UPDATE) and not calls_module)
    return StackReading(
        activity,
        SourceLocation(own.file, own.line, own.function),
        next(calls, "" if below else own.callee),
        _frames(stack, model),
        wait_in(stack) if _has(_split(stack)[1], COLLECTIVES) or _is_in(stack, GATHERS) else None,
        loops=tuple(loop for site in responsible for loop in site.loops),
        is_work=is_inference or calls_module or _has(below, TRAINING),
        is_users=own.owner is Owner.USER and not (is_foreign or is_inference),
        calls_module=calls_module,
        is_loop_body=bool(own.loops),
    )


def wait_in(stack: Sequence[Site]) -> Activity:
    """Return the kind of collective that a waiting stack is in."""
    for site in reversed(_split(stack)[1] if stack else ()):
        if site.module.startswith(SHARDING):
            return Activity.SHARDS
        if site.module.startswith(EXCHANGE):
            return Activity.OPERATOR
        if site.owner is Owner.LIBRARY and site.uses_torch:
            break
    return Activity.STREAM if _called(stack) in STREAM_WAITS else Activity.COLLECTIVE


def _activity(stack: Sequence[Site], is_in_model: bool) -> Activity:
    below = _split(stack)[1]
    leaf = stack[-1]
    if any(site.module == PROFILER for site in stack):
        return Activity.PACELINE
    if activity := next((activity for frames, activity in RECOGNIZED if _is_in(stack, frames)), None):
        return Activity.IDLE_LOADER if activity is Activity.AWAITING_LOADER and not awaits_loader(stack) else activity
    innermost = next((site for site in reversed(stack) if site.owner is not Owner.LIBRARY or site.uses_torch), leaf)
    if innermost.owner is Owner.PACELINE and not innermost.module.startswith(("paceline.integrations", *PLUMBING)):
        return Activity.PACELINE
    if _is_in([leaf], known_frames.ITERATES_TENSOR) or (leaf.owner is Owner.USER and leaf.callee in ITERATING):
        return Activity.PYTHON_LOOP
    is_operator = not leaf.callee and (leaf.owner is not Owner.LIBRARY or leaf.uses_torch)
    if is_in_model:
        return Activity.OPERATOR if is_operator else Activity.MODEL_CALL
    if _has(below, WRITERS):
        return Activity.WRITING
    # A framework's whole training step may run within its optimizer's step.
    is_update = innermost.owner is Owner.TORCH and _has(below, UPDATE)
    return Activity.OPERATOR if (is_operator or is_update) and not _has(below, TOOLS + NOT_MODELS) else Activity.SCRIPT


def _split(stack: Sequence[Site]) -> tuple[Site, Sequence[Site]]:
    """Return the innermost frame of the user's code, and the frames that it calls.

    If the stack has no frame of the user's code, return the innermost frame and the whole stack.
    """
    for index in reversed(range(len(stack))):
        if stack[index].owner is Owner.USER:
            return stack[index], stack[index + 1 :]
    return stack[-1], stack


def _model_start(stack: Sequence[Site]) -> int | None:
    """Return the index of the frame that enters a model, a loss or an autograd function, or None."""
    for index, site in enumerate(stack):
        if _is_in([site], known_frames.CALLS_MODEL):
            inner = next((each for each in stack[index + 1 :] if not each.module.startswith(PLUMBING)), site)
            if not inner.module.startswith(NOT_MODELS + WRAPPERS):
                return index
    return None


def _label(site: Site) -> str:
    if site.owner is Owner.USER:
        return f"{site.function} ({site.file}:{site.line})"
    return f"{site.module.partition('.')[0]}.{site.function.replace('profile_hook_step.wrapper', 'step')}"


def _frames(stack: Sequence[Site], model: int | None) -> Frames:
    """Return the labels of a stack's frames without repetitions.

    A caller's label never depends on what it calls, so that stacks with the same callers merge in a flame graph.
    """
    labels = [
        MODEL if index == model else _label(site)
        for index, site in enumerate(stack)
        if index == model or not _is_plumbing(site)
    ]
    native = [stack[-1].callee] if stack[-1].owner is Owner.USER and stack[-1].callee else []
    return tuple(dict.fromkeys(labels + native))[:MAX_DEPTH]


def _is_plumbing(site: Site) -> bool:
    """Return True for a frame that only forwards a call, such as a decorator's wrapper or a launcher's stub."""
    if site.owner is Owner.LIBRARY and (site.is_closure or site.module == "__main__"):
        return True
    if site.is_closure and site.module == "torch.optim.lr_scheduler":
        return True
    return site.module.startswith((*PLUMBING, "torch.distributed.c10d_logger"))


def _is_in(stack: Sequence[Site], frames: frozenset[str]) -> bool:
    return any(site.owner is not Owner.USER and known_frames.name(site) in frames for site in stack)


def _has(stack: Sequence[Site], modules: tuple[str, ...]) -> bool:
    return any(known_frames.name(site).startswith(modules) for site in stack)
