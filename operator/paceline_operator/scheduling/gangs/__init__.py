"""The gang schedulers, one to a file. To add one, implement `Scheduler` and list it here. Pure."""

from paceline_core.manifest.gang import GangScheduler
from paceline_operator.scheduling.gangs.coscheduling import Coscheduling
from paceline_operator.scheduling.gangs.interface import Scheduler
from paceline_operator.scheduling.gangs.kai import Kai
from paceline_operator.scheduling.gangs.kubernetes import Kubernetes
from paceline_operator.scheduling.gangs.volcano import Volcano

SCHEDULERS: dict[GangScheduler, Scheduler] = {
    GangScheduler.VOLCANO: Volcano(),
    GangScheduler.COSCHEDULING: Coscheduling(),
    GangScheduler.KAI: Kai(),
    GangScheduler.KUBERNETES: Kubernetes(),
}
