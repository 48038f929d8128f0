"""Build a worker's parameter-server backend without the lifecycle around it."""

from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training.backends.base import WorkerContext
from paceline.training.backends.parameter_server.client.backend import ParameterServerBackend
from paceline.training.backends.parameter_server.local_steps.backend import LocalStepsBackend
from paceline.training.data.datasets import DataSets
from paceline.training.data.loop_inference import LoopTracker
from paceline.training.recovery.script_state import ScriptState


class NobodyElse:
    """The store of a worker whose script reads no dataset."""

    rank = 0
    world_size = 1

    def first(self, name, value, waits_for):
        return value

    def differs_from(self, name, text):
        return None


def new_session(launch):
    telemetry = WorkerTelemetry.of(launch)
    context = WorkerContext(launch, telemetry, ScriptState(LoopTracker(DataSets(NobodyElse()), telemetry.clock)))
    return ParameterServerBackend(context) if launch.spec.knobs.local is None else LocalStepsBackend(context)
