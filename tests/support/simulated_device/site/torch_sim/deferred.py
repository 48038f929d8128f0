"""Queue an operator in a stream that waits for a collective, so that the host runs ahead."""

from functools import partial

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

# The host's generator serves random operators, and the others' shapes depend on values.
WAITING_TAGS = {torch.Tag.nondeterministic_seeded, torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output}


class MustWait(Exception):
    """The operator's results cannot be allocated before its inputs are known."""


def queue(stream, operator, arguments, options):
    """Queue an operator on CPU tensors, and return the tensors that will hold its results. Raises MustWait."""
    schema = operator._schema
    if WAITING_TAGS.intersection(operator.tags):
        raise MustWait
    call = partial(operator, *arguments, **options)
    if all(result.alias_info for result in schema.returns):
        values = dict(zip((each.name for each in schema.arguments), arguments, strict=False)) | options
        written = {
            min(each.alias_info.before_set, default=""): values.get(each.name)
            for each in schema.arguments
            if each.alias_info
        }
        results = tuple(written[min(result.alias_info.before_set)] for result in schema.returns)
        if not all(result.numel() for result in results):  # It may be resized.
            raise MustWait
        stream.submit(call)
        return results[0] if len(results) == 1 else results or None
    if schema.is_mutable:
        raise MustWait
    # A trial on copies of what the inputs hold now gives results of the right shapes.
    trial_arguments, trial_options = tree_map_only(torch.Tensor, torch.clone, (arguments, options))
    try:
        results = operator(*trial_arguments, **trial_options)
    except (RuntimeError, IndexError):
        raise MustWait from None
    stream.submit(partial(_fill, results, call))
    return results


def _fill(results, call):
    for result, value in zip(tree_leaves(results), tree_leaves(call()), strict=True):
        if isinstance(result, torch.Tensor):
            result.copy_(value)
