"""Find a model's embedding tables, and generate the initial values of those on the `meta` device."""

from typing import Annotated

import msgspec
import torch
from torch import nn

from paceline.base._torch.tensors import uncompiled
from paceline.base.transport.messages import Count, Message
from paceline.training.model.table_layout import STRIPE
from paceline_core.errors import UsageError

Embedding = nn.Embedding | nn.EmbeddingBag
STD = "paceline_std"  # The attribute in which paceline.init_table() leaves its argument.
SEED = "paceline_seed"
SEEDS = 1 << 32  # torch's CPU generator uses this many.


class SeededTable(Message, frozen=True):
    """The initial values of a table: normal, except for the zeros of the padding row."""

    seed: Annotated[int, msgspec.Meta(ge=0, lt=SEEDS)]
    std: Annotated[float, msgspec.Meta(ge=0, le=1e30)]
    padding: Count | None

    def fill(self, rows: torch.Tensor, stripe: int, generator: torch.Generator) -> None:
        """Write one whole stripe of the table. Each has its own seed, so that any process can generate it alone."""
        rows.normal_(0.0, self.std, generator=generator.manual_seed((self.seed + stripe) % SEEDS))
        if self.padding is not None and self.padding // STRIPE == stripe:
            rows[self.padding % STRIPE] = 0


def sparse_embeddings(model: nn.Module) -> dict[str, Embedding]:
    """Return the embeddings with `sparse=True`, by the name of their weight."""
    return {
        f"{name}.weight".lstrip("."): module
        for name, module in uncompiled(model).named_modules()
        if isinstance(module, Embedding) and module.sparse and "weight" in dict(module.named_parameters(recurse=False))
    }


def draw_seeds(model: nn.Module) -> None:
    """Draw a seed from torch's generator for each table on the meta device that has none."""
    for module in sparse_embeddings(model).values():
        if type(module.weight) is nn.Parameter and module.weight.is_meta and not hasattr(module, SEED):
            setattr(module, SEED, int(torch.randint(SEEDS, (), dtype=torch.int64, device="cpu")))


def seeded(module: Embedding) -> SeededTable:
    """Return the initial values of a table on the meta device, after `draw_seeds`."""
    return SeededTable(getattr(module, SEED), getattr(module, STD, 1.0), module.padding_idx)


def set_std(module: Embedding, std: float) -> None:
    """Implement paceline.init_table()."""
    if not isinstance(module, Embedding) or not module.sparse or not module.weight.is_meta:
        raise UsageError(
            "paceline.init_table() takes an Embedding or EmbeddingBag with sparse=True and device='meta', before "
            "paceline.distribute(); initialize any other with torch.nn.init"
        )
    if not 0 <= std <= 1e30:
        raise UsageError(f"paceline.init_table() takes a standard deviation that is finite and not negative, not {std}")
    setattr(module, STD, float(std))


def device_of(model: nn.Module) -> torch.device:
    """Return the device of a model whose tables may be on the meta device."""
    devices = (*(tensor.device for tensor in (*model.parameters(), *model.buffers())), torch.get_default_device())
    return next((device for device in devices if device.type != "meta"), torch.device("cpu"))


def replace_weight(name: str, weight: torch.Tensor, new: torch.Tensor) -> None:
    """Exchange the contents of two tensors, so that the optimizer and the script keep their references to `weight`."""
    try:
        torch.utils.swap_tensors(weight, new)
    except RuntimeError as error:
        raise UsageError(
            f"{name} is still in use by a view, a compiled function or the result of a forward pass; call "
            "paceline.distribute() before the model is first used"
        ) from error


def materialize(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Initialize the tables on the meta device with the values that servers would give them.

    This is for a process that trains the tables itself.
    """
    draw_seeds(model)
    for name, module in sparse_embeddings(model).items():
        weight = module.weight
        if type(weight) is not nn.Parameter:  # FSDP2 has sharded it.
            continue
        if weight.is_meta:
            values = _generate(seeded(module), weight).to(device_of(model))
            replace_weight(name, weight, nn.Parameter(values, weight.requires_grad))
        state = optimizer.state.get(weight, {})
        if "sum" in state and state["sum"].is_meta:  # Adagrad creates its state in its constructor.
            state["sum"] = torch.full_like(weight, optimizer.defaults["initial_accumulator_value"])


def _generate(table: SeededTable, like: torch.Tensor) -> torch.Tensor:
    rows, width = like.shape
    values = torch.empty(-(-rows // STRIPE), STRIPE, width, dtype=like.dtype, device="cpu")
    generator = torch.Generator("cpu")
    for stripe in range(len(values)):
        table.fill(values[stripe], stripe, generator)
    return values.view(-1, width)[:rows].clone()
