"""The start of a script that lets Accelerate run its FSDP2 code without a GPU."""

ALLOW_CPUS = """
import accelerate, torch
from accelerate.state import AcceleratorState, PartialState

def init(self, *arguments, original=AcceleratorState.__init__, **keywords):
    original(self, *arguments, **keywords)
    if keywords.get("fsdp_plugin") is not None:
        self.fsdp_plugin = keywords["fsdp_plugin"]
        self.distributed_type = PartialState._shared_state["distributed_type"] = accelerate.DistributedType.FSDP

AcceleratorState.__init__ = init
torch.manual_seed(0)
"""
