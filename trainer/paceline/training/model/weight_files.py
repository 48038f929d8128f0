"""The names of weight files.

The script's first model is in weights.safetensors. A second one, as in a GAN, is in weights-1.safetensors.
"""

FILE = "weights.safetensors"
WHOLE: tuple[str, ...] = (FILE, "weights-[0-9]*.safetensors")  # Patterns for the files of all models.


def file(model: int) -> str:
    """Return the name of the weight file for the model with this index."""
    return f"weights-{model}.safetensors" if model else FILE


def signature_file(pair: int = 0) -> str:
    """Return the name of the file that describes an optimizer group: a model and one of its optimizers."""
    return f"signature-{pair}.json" if pair else "signature.json"


def shard_file(ordinal: int | str, pair: int = 0) -> str:
    """Return the name of one shard's file.

    In the file, a trained slice is named `index:start`, for the parameter's index in the optimizer and the slice's
    first element. Other tensors keep their names.
    """
    return f"weights-ps-{ordinal}{f'.{pair}' if pair else ''}.safetensors"


def tables_file(ordinal: int, pair: int) -> str:
    """Return the name of the file with one server's rows of an optimizer group's embedding tables."""
    return f"weights-ps-{ordinal}.{pair}.tables.safetensors"


def worker_file(rank: int, model: int | str = 0) -> str:
    """Return the name of the file with one worker's chunks of a model."""
    return f"weights-worker-{rank}.{model}.safetensors"


def extras_file(model: int) -> str:
    """Return the name of the file with the entries of a model's state dict that the servers do not hold."""
    return worker_file(0, f"extras-{model}")


def of_workers(ranks: range, is_ring: bool = True) -> tuple[str, ...]:
    """Return the patterns of the files that these workers write."""
    return *(WHOLE if is_ring else ()), *(f"weights-worker-{rank}.*" for rank in ranks)


def of_server(ordinal: int) -> tuple[str, ...]:
    """Return the patterns of the files that a server writes."""
    return f"weights-ps-{ordinal}.*", *(["signature*.json"] if ordinal == 0 else [])
