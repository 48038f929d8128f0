"""Builders of control messages, and calls that take and return their JSON form."""

from paceline.control.plane import ControlPlane
from paceline.control.store_requests import ANY_REQUEST
from paceline.telemetry import metrics
from paceline.telemetry.reported_step import ReportedStep
from paceline.transport.messages import parse
from paceline_core.spec import Level

STEP = {
    "step": 1,
    "version": 1,
    "time": 1.0,
    "latency": 0.1,
    "wall": 0.1,
    "phases": {},
    "staleness": 0,
    "accepted": True,
    "reason": "",
}


def reported_step(**fields):
    return ReportedStep(**STEP | fields)


def store_request(op, **fields):
    return parse({"op": op, **fields}, ANY_REQUEST)


def control_plane(launch, level=Level.DETAILED):
    return ControlPlane(launch, metrics.of_server(launch.training, 0, level))
