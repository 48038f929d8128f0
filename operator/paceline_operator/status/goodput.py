"""Keep a training's goodput ledger in its status, so that it survives a restart of the operator. Pure."""

from collections.abc import Mapping
from typing import Any

from paceline_core.diagnosis.ledger import PRODUCTIVE, Ledger, Stage
from paceline_operator.inputs import pod_view
from paceline_operator.inputs.timestamps import exact


def to_status(ledger: Ledger) -> dict[str, Any]:
    """Serialize the ledger for the status."""
    shares = {} if ledger.ratio is None else {"ratio": round(ledger.ratio, 4), "summary": f"{ledger.ratio:.0%}"}
    times = {"productiveSeconds": ledger.productive, "lostSeconds": ledger.lost, "accountedTime": exact(ledger.until)}
    attempt = {"told": dict(ledger.reported), "step": ledger.step, "repeatedSteps": ledger.repeated}
    return {**shares, **times, "stage": str(ledger.stage), **attempt}


def from_status(status: Mapping[str, Any]) -> Ledger:
    """Parse the ledger from the status, as written by `to_status`."""
    return Ledger(
        until=pod_view.seconds(status["accountedTime"]) or 0.0,
        stage=Stage(status["stage"]),
        seconds={PRODUCTIVE: status["productiveSeconds"], **status["lostSeconds"]},
        reported=status["told"],
        step=status["step"],
        repeated=status["repeatedSteps"],
    )
