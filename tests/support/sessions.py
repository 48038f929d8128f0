"""Build a worker's parameter-server backend without the lifecycle around it."""

from paceline.backends.base import WorkerContext
from paceline.backends.local_steps.backend import LocalStepsBackend
from paceline.backends.parameter_server.client.backend import ParameterServerBackend
from paceline.data.datasets import DataSets
from paceline.data.loop_inference import LoopTracker
from paceline.recovery.script_state import ScriptState
from paceline.telemetry.worker.telemetry import WorkerTelemetry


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
