"""Report workers whose scripts take different paths after a replacement, which has lost the script's variables."""

from paceline.base.terminal import script_warnings
from paceline.training.control.membership import Membership, worker_names

DIVERGED = (
    "the workers took different paths after {replaced} was replaced: {evidence}. A replacement starts with the "
    "script's initial variables; keep those that outlast a step, such as a best loss or a counter, in a dict that you "
    "pass to paceline.state(), and test the script with `paceline check-resume`"
)


def explain(evidence: str, membership: Membership) -> str:
    """Return an error message for workers that disagree. After a replacement, add the likely cause and warn of it."""
    with membership.changed:
        replaced = worker_names(membership.replacements)
    if not replaced:
        return evidence
    message = DIVERGED.format(replaced=replaced, evidence=evidence)
    script_warnings.warn("%s", message)
    return message
