"""Make Accelerate, which has a fixed list of devices, treat this one as a GPU. A script imports this module first."""

import os

import accelerate.state

from torch_sim import module

os.environ["ACCELERATE_TORCH_DEVICE"] = f"sim:{module.current_device()}"
accelerate.state.get_torch_accelerator_backend = lambda *_, **__: ("cuda", module)
