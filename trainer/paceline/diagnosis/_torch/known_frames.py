"""The names of torch's private functions that show what a sampled stack is doing."""

import sys
from importlib.util import find_spec

from paceline.base._torch import compat
from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis._torch.code_sites import Site

LOADER = "torch.utils.data.dataloader"
Frames = frozenset[str]
AWAITS_BATCH = Frames({f"{LOADER}:_MultiProcessingDataLoaderIter._try_get_data"})
STARTS_LOADER = Frames(f"{LOADER}:_MultiProcessingDataLoaderIter.{name}" for name in ("__init__", "_shutdown_workers"))
FETCHES = Frames(f"torch.utils.data._utils.fetch:_{kind}DatasetFetcher.fetch" for kind in ("Map", "Iterable"))
COMPILES = Frames({"torch._dynamo.convert_frame:_compile", "torch._inductor.compile_fx:compile_fx_inner"})
RECORDS_ANOMALY = Frames({"torch.fx.traceback:format_stack"})
ITERATES_TENSOR = Frames({"torch._tensor:Tensor.__iter__"})
CALLS_MODEL = Frames(
    {
        "torch.nn.modules.module:Module._call_impl",
        "torch.autograd.function:Function.apply",
        "torch.autograd.function:BackwardCFunction.apply",
    }
)
ALL = AWAITS_BATCH | STARTS_LOADER | FETCHES | COMPILES | RECORDS_ANOMALY | ITERATES_TENSOR | CALLS_MODEL
# torchdata's StatefulDataLoader has a copy of torch's iterator. `ALL` has only torch's own functions.
STATEFUL_ITERATOR = "torchdata.stateful_dataloader.stateful_dataloader:_StatefulMultiProcessingDataLoaderIter"
AWAITS_BATCH |= {f"{STATEFUL_ITERATOR}._try_get_data"}
STARTS_LOADER |= {f"{STATEFUL_ITERATOR}.{name}" for name in ("__init__", "_shutdown_workers")}


def name(site: Site) -> str:
    """Return a frame's name as `module:function`, the form that this module's tables use."""
    return f"{site.module}:{site.function}"


def check() -> None:
    """Warn about each expected function or module that this torch lacks. This does not import the compiler."""
    for each in sorted(ALL):
        if each not in COMPILES or each.partition(":")[0] in sys.modules:
            compat.optional(each, "findings may misname what a line does")
    for file in thread_stacks.COLLECTIVES:
        module = file.removesuffix(".py").replace("/", ".")
        if module not in sys.modules and find_spec(module) is None:
            compat.warn_missing(module, "a worker that waits for a collective may be taken for one that hangs")
