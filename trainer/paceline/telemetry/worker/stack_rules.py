"""Decide what one stack is doing, and which line is responsible for it."""

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby, pairwise
from typing import NamedTuple

from paceline._torch.code_sites import Loop, Owner, Site
from paceline_core.diagnosis.findings import Location
from paceline_core.diagnosis.samples import COMPUTING, MAX_DEPTH, Activity, Stack

# The following are the starts of module names.
TRAINING = ("torch.autograd.graph", "torch.optim.optimizer")  # The backward pass and the optimizer.
UPDATE = (*TRAINING, "torch.optim", "torch.amp", "torch.nn.utils", "torch.distributed", "torch.nn.parallel")
# The parts of torch that do something other than compute.
TOOLS = (
    "torch.serialization",
    "torch.distributed.checkpoint",
    "torch.utils.tensorboard",
    "torch.utils.data",
    "torch.profiler",
    "torch.cuda.memory",
    "torch._tensor_str",
    "copy",
    "pickle",
    "safetensors",
)
NOT_MODELS = ("torchmetrics", "torchvision.transforms", "kornia.augmentation")  # Although they are nn.Modules.
FRAMEWORKS = ("transformers.trainer", "accelerate", "lightning", "pytorch_lightning", "paceline", "contextlib")
PLUMBING = ("torch.nn.modules.module", "torch.utils._contextlib", "contextlib", "runpy")  # Left out of flame graphs.
COLLECTIVES = ("torch.distributed.distributed_c10d", "paceline._torch.collective_waits", "paceline.control")
DECORATORS = ("_disable_dynamo.", "DisableContext.")  # The starts of functions that wrap zero_grad() and others.
ITERATING = ("sum", "any", "all", "min", "max")  # On a tensor, these run one operator for each element.
EVALUATION = re.compile("evaluat|validat|generate|predict", re.IGNORECASE)
CHORE = re.compile("evaluat|save|checkpoint", re.IGNORECASE)


class Reading(NamedTuple):
    """The meaning of a stack. Operators may yet turn out to be a Python loop, which takes many samples to tell."""

    activity: Activity
    location: Location
    call: str
    frames: Stack
    loops: tuple[Loop, ...]  # The user's loops that it is in, outermost first.
    is_waiting: bool  # In a collective.
    is_training: bool  # In the backward pass or an optimizer.
    is_update: bool  # Below the user's line, torch's own code handles gradients or parameters.
    calls_module: bool  # The user's line calls an nn.Module.
    is_loop_body: bool  # The innermost loop is in the function of that line.


def awaits_loader(stack: Sequence[Site]) -> bool:
    """Return True if a thread waits for a DataLoader's processes."""
    return any(site.function.endswith("._try_get_data") for site in stack)


@lru_cache(maxsize=4096)
def read(stack: tuple[Site, ...], is_between: bool = False, has_evaluated: bool = False) -> Reading:
    """Interpret a stack that is not empty. The flags are those of its sample."""
    while len(stack) > 1 and stack[-1].module.endswith(("collector_pauses", "module_hooks", "fail_safe")):
        stack = stack[:-1]  # The first Python code after a garbage collection is the hook that times it.
    frames = _frames(stack)
    model = _model_start(stack)
    activity = _activity(stack, is_in_model=model is not None)
    if is_between and activity in COMPUTING:
        is_named = any(site.owner is not Owner.TORCH and EVALUATION.search(site.function) for site in stack[:model])
        if is_named or (has_evaluated and model is not None):
            activity = Activity.SCRIPT
            stack = stack[: model or None]  # The line that evaluates is responsible, and not the model's.
    own, below = _split(stack)
    return Reading(
        activity,
        Location(own.file, own.line, own.function),
        _call(own, below),
        frames,
        loops=tuple(loop for site in stack for loop in site.loops),
        is_waiting=_has(below, COLLECTIVES),
        is_training=_has(below, TRAINING),
        is_update=_has(below, UPDATE) and _model_start(below) is None,
        calls_module=_model_start(below) is not None,
        is_loop_body=bool(own.loops),
    )


def _activity(stack: Sequence[Site], is_in_model: bool) -> Activity:
    below = _split(stack)[1]
    leaf = stack[-1]
    if awaits_loader(stack):
        return Activity.AWAITING_LOADER
    if any(site.function.endswith(("MultiProcessingDataLoaderIter.__init__", "._shutdown_workers")) for site in stack):
        return Activity.STARTING_LOADER
    if _has(stack, ("torch.utils.data._utils.fetch",)):
        return Activity.FETCHING
    if _has(stack, ("torch._dynamo.convert_frame", "torch._inductor.compile_fx")):
        return Activity.COMPILING
    if any(site.module == "torch.fx.traceback" and site.function == "format_stack" for site in below):
        return Activity.ANOMALY_DETECTION
    innermost = next((site for site in reversed(stack) if site.owner is not Owner.LIBRARY or site.uses_torch), leaf)
    if innermost.owner is Owner.PACELINE and not innermost.module.startswith("paceline.integrations"):
        return Activity.PACELINE
    if leaf.function == "Tensor.__iter__" or (leaf.owner is Owner.USER and leaf.callee in ITERATING):
        return Activity.PYTHON_LOOP
    is_operator = not leaf.callee and (leaf.owner is not Owner.LIBRARY or leaf.uses_torch)
    if is_in_model:
        return Activity.OPERATOR if is_operator else Activity.MODEL_CALL
    if _has(below, (*TOOLS, *NOT_MODELS)):
        return Activity.SCRIPT
    return Activity.OPERATOR if is_operator or _has(below, UPDATE) else Activity.SCRIPT


def _split(stack: Sequence[Site]) -> tuple[Site, Sequence[Site]]:
    """Return the user's innermost frame and those below it. Without one, the innermost frame stands in."""
    for index in reversed(range(len(stack))):
        if stack[index].owner is Owner.USER:
            return stack[index], stack[index + 1 :]
    return stack[-1], stack


def _model_start(stack: Sequence[Site]) -> int | None:
    """Return the index of the frame that enters a model, a loss or an autograd function, or None."""
    start = None
    for index, (site, inner) in enumerate(pairwise([*stack, *stack[-1:]])):
        is_call = site.function in ("Module._call_impl", "Function.apply", "BackwardCFunction.apply")
        if site.function.endswith(("training_step", "validation_step")):  # Lightning calls these through DDP's forward.
            start = None
        elif start is None and is_call and site.owner is Owner.TORCH and not inner.module.startswith(NOT_MODELS):
            start = index - (index > 0 and stack[index - 1].function == "Module._wrapped_call_impl")
    return start


def _call(own: Site, below: Sequence[Site]) -> str:
    """Name the library function under a line. Under a framework's loop, it is what the framework is busy with."""
    if not below:
        return own.callee
    chores = (site for site in reversed(below) if site.module.startswith(FRAMEWORKS) and CHORE.search(site.function))
    others = (site for site in below if not site.module.startswith((*FRAMEWORKS, *PLUMBING)))
    others = (site for site in others if not site.function.startswith(DECORATORS))
    site = next(chores, None) or next(others, below[-1])
    return _label(site)


def _label(site: Site) -> str:
    if site.owner is Owner.USER:
        return f"{site.function} ({site.file}:{site.line})"
    return f"{site.module.partition('.')[0]}.{site.function.replace('profile_hook_step.wrapper', 'step')}"


def _frames(stack: Sequence[Site]) -> Stack:
    """Return the labels for a flame graph. A deep stack loses the middle of its libraries first."""
    shown = [site for site in stack if not site.module.startswith(PLUMBING)]
    if len(shown) >= MAX_DEPTH:
        packages = ["", *(site.module.partition(".")[0] for site in shown), ""]
        shown = [site for n, site in enumerate(shown) if site.owner is Owner.USER or len({*packages[n : n + 3]}) > 1]
    labels = [*(label for label, _ in groupby(map(_label, shown))), *filter(None, [stack[-1].callee])]
    if len(labels) > MAX_DEPTH:
        labels[MAX_DEPTH // 2 - 1 : -MAX_DEPTH // 2] = ["..."]
    return tuple(labels)


def _has(stack: Sequence[Site], modules: tuple[str, ...]) -> bool:
    return any(site.module.startswith(modules) for site in stack)
