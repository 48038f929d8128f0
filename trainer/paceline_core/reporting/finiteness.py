"""Messages about non-finite gradients, losses and weights, shared by logs, tables, reports and errors."""

NONFINITE = "nonfinite"  # The reason given for a skipped update.
MAX_CONSECUTIVE = 100  # The training fails after this many consecutive non-finite gradients from a worker.
QUARANTINE_THRESHOLD = 10  # After this many from only one worker, that worker is replaced if possible.


def of_loss(worker: int, step: int, value: str) -> str:
    """Describe a worker's non-finite loss. `value` is `nan`, `inf` or `-inf`."""
    return f"worker-{worker}: loss is {value} at step {step}"


def of_gradient(worker: int, step: int, name: str) -> str:
    """Describe a worker's non-finite gradient of the tensor `name`."""
    return f"worker-{worker}: the gradient of {name} is not finite at step {step}"


def of_many(worker: int, count: int, first: str) -> str:
    """Describe `count` consecutive non-finite gradients of a worker. `first` describes the first of them."""
    return f"worker-{worker}: gradients were not finite in {count} steps in a row; {first}"


def of_quarantine(worker: int, count: int, first: str) -> str:
    """Describe why a worker is quarantined. `first` describes its first non-finite gradient."""
    return (
        f"worker-{worker} was quarantined: its gradients were not finite in {count} steps in a row, while the other "
        f"workers' were finite; {first}. If its replacement is healthy, check the machine that it ran on"
    )


def of_replacement(worker: int, count: int, before: int, first: str) -> str:
    """Describe `count` consecutive non-finite gradients: `before` from a worker, the rest from its replacement."""
    return (
        f"worker-{worker}: gradients were not finite in {count} steps in a row, the first {before} from a quarantined "
        f"process and the rest from its replacement: check the data and the script; {first}"
    )


def of_weights(name: str) -> str:
    """Describe non-finite weights. `name` is the first affected tensor."""
    return f"the weights are not finite: {name}"
