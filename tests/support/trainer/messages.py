"""Builders of control messages, and calls that take and return their JSON form."""

from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.telemetry import metrics
from paceline.training.control.plane import ControlPlane
from paceline.training.control.store_requests import parse_request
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
    return parse_request({"op": op, **fields})


def control_plane(launch, level=Level.DETAILED):
    return ControlPlane(launch, metrics.of_server(launch.training, 0, level))
