"""Check that a worker whose pod was given a GPU sees it and trains on it."""

import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.base._torch.device import memory_use
from paceline.base.parameters import trained_parameters
from paceline.base.terminal import script_warnings
from paceline.training.worker import gpu_driver
from paceline_core.errors import GpuMissing
from paceline_core.lifecycle.devices import CUDA_DEVICES
from paceline_core.lifecycle.launch import PREFIX, ProcessSettings

MOVE_IT = "move the model to the GPU before paceline.distribute() or the first step, or remove the GPU from the pod"


class GpuCheck:
    """One worker's check, which is made once. `report_unused` sends a finding to the training's status."""

    def __init__(
        self, launch: ProcessSettings, report_unused: Callable[[], None], environment: Mapping[str, str] = os.environ
    ) -> None:
        self._launch = launch
        self._report_unused = report_unused
        self._environment = environment
        self._is_due = PREFIX + "GPUS" in environment

    def check_visible(self) -> None:
        """Raise GpuMissing if the pod has a GPU limit, but torch sees no GPU.

        Two cases are not errors: a pod with only a ResourceClaim, which may be for another kind of device, and an empty
        CUDA_VISIBLE_DEVICES, which asks for the CPU.
        """
        is_required = self._launch.spec.workers.gpus > 0 and self._environment.get(CUDA_DEVICES) != ""
        if self._is_due and is_required and not torch.accelerator.is_available():
            resources = self._launch.spec.workers.gpu_resources
            cause = gpu_driver.likely_cause(gpu_driver.inspect(), self._environment, resources[0])
            raise GpuMissing(f"the pod was given {resources[0]}, but PyTorch sees no GPU: {cause}")

    def check_used(self, parameters: Iterable[torch.Tensor]) -> None:
        """Warn if these parameters are on the CPU and nothing else, such as offloaded training, uses the GPU."""
        if not self._is_due:
            return
        if all(map(_computes_on_cpu, parameters)) and not _has_allocated():
            self.check_visible()
            advice = MOVE_IT if torch.accelerator.is_available() else "PyTorch sees none"
            script_warnings.warn(
                "%s trains on the CPU, although its pod was given a GPU: %s", self._launch.name, advice
            )
            self._report_unused()
        self._is_due = False

    def check_at_first_step(self) -> None:
        """Make the check after the first optimizer step, for a script that never passes its model to Paceline."""
        if self._is_due:
            register_optimizer_step_post_hook(self._stepped)

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._is_due:
            self.check_used(trained_parameters(optimizer))


def _computes_on_cpu(parameter: torch.Tensor) -> bool:
    """Return True for a parameter on the CPU, unless it is a shard that FSDP2 has offloaded there."""
    mesh = getattr(parameter, "device_mesh", None)
    return parameter.is_cpu and (mesh is None or mesh.device_type == "cpu")


def _has_allocated() -> bool:
    device = torch.accelerator.current_accelerator(check_available=True)
    return device is not None and memory_use(device).get("allocated", 0) > 0
