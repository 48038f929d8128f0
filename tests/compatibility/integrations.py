"""The table's rows for the integrations. Their scripts are in frameworks/."""

from dataclasses import dataclass

MODES = ("Synchronous", "AllReduce", "LocalSteps")
AVERAGES_EACH_STEP = ("Synchronous", "AllReduce")


@dataclass(frozen=True)
class Integration:
    """One framework's script, and what it must end with."""

    name: str
    title: str
    steps: int
    evaluated: int
    own_checkpoint: str  # One that the framework itself saves during the run.
    note: str


INTEGRATIONS = (
    Integration(
        "trainer", "Hugging Face Trainer with LoRA", 16, 7, "out/checkpoint-8", "loss averaged over all workers' tokens"
    ),
    Integration("accelerate", "Accelerate", 16, 7, "out/epoch-0", "the loop uses `paceline.epochs`"),
    Integration("lightning", "Lightning", 18, 8, "out/epoch=0.ckpt", "with ReduceLROnPlateau and torchmetrics"),
)
