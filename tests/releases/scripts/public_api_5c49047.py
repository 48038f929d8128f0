"""What 5c49047 added to the API that public_api.py uses. Do not adapt it to new code."""

import paceline
from paceline_core import errors

assert paceline.local_rank() == paceline.rank()
assert list(paceline.shard([0, 1], presharded=True)) == [0, 1]

for exported in (
    paceline.BatchNeeded,
    paceline.CheckpointDamaged,
    paceline.LaunchError,
    paceline.ModelMismatch,
    paceline.NotFinite,
    paceline.PacelineError,
    paceline.PeerLost,
    paceline.StoreRefused,
    paceline.StoreUnreachable,
    paceline.UsageError,
    paceline.WeightsDiffer,
    paceline.WorkerQuarantined,
):
    assert exported is getattr(errors, exported.__name__)
assert isinstance(errors.GpuMissing("text"), paceline.PacelineError)
assert isinstance(errors.WorkerHung("text"), paceline.PacelineError)
