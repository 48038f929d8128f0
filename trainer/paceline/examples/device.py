"""Choose the device of the examples."""

import torch


def best_device() -> torch.device:
    """Return this process's accelerator, or else the CPU. Apple's MPS is not used, because it has no collectives."""
    device = torch.accelerator.current_accelerator(check_available=True)
    return torch.device("cpu") if device is None or device.type == "mps" else device
