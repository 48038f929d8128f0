"""Format the account, the breakdown of a step's time, as text."""

from paceline.diagnosis.reports.formatting import duration
from paceline_core.diagnosis.account import Account, AccountEntry, Resource
from paceline_core.diagnosis.measurements import WARM_UP_STEPS
from paceline_core.status import GoodputStatus

SHOWN_SHARE = 0.03
SHOWN_ENTRIES = 8


def lines(account: Account, steps: int, spent: GoodputStatus | None) -> list[str]:
    """Return the lines of the account with which the summary begins. `steps` is the number of the last step."""
    entries = shown(account)
    width = max((len(phase(entry, account)) for entry in entries), default=0)
    rows = [f"{entry.share:5.0%}  {phase(entry, account):{width}}   {function(entry)}".rstrip() for entry in entries]
    return [headline(account, steps, spent), *rows, *(f"note: {note}" for note in account.notes)]


def headline(account: Account, steps: int, spent: GoodputStatus | None) -> str:
    """Return the account's first line: the steps since the last start, their duration, and their share of the run."""
    count = min(steps, account.steps + WARM_UP_STEPS)
    text = f"{count:,} steps of {duration(account.step_seconds)}"
    if spent is not None and spent.seconds > 0:
        outside = {reason: spent.lost.get(reason, 0.0) / spent.seconds for reason in ("startup", "restart", "shutdown")}
        outside["after the last step"] = outside.pop("shutdown")  # That may also be an evaluation, or a hang.
        if outside["restart"]:  # The account begins at the last restart, but the goodput covers all attempts.
            outside["earlier steps"] = max(
                0.0, 1 - sum(outside.values()) - count * account.step_seconds / spent.seconds
            )
        rest = ", ".join(f"{reason} {share:.0%}" for reason, share in outside.items() if share >= SHOWN_SHARE)
        text += f", which cover {max(0.0, 1 - sum(outside.values())):.0%} of the run" + (f" ({rest})" if rest else "")
    if account.device_idle is not None:
        text += f"; the GPU waits for the host for {account.device_idle:.0%} of a step"
    return text


def shown(account: Account) -> list[AccountEntry]:
    """Return the entries that are large enough to be shown."""
    return [entry for entry in account.entries[:SHOWN_ENTRIES] if entry.share >= SHOWN_SHARE]


def phase(entry: AccountEntry, account: Account) -> str:
    """Return an entry's phase, followed by ", GPU idle" if the GPU waits for the host in it."""
    return entry.phase + (", GPU idle" if account.device_idle is not None and entry.resource == Resource.HOST else "")


def function(entry: AccountEntry) -> str:
    """Format an entry's function, followed by the line of the user's code that calls it."""
    if entry.function == "<module>" or not entry.line:
        return entry.line or entry.function
    return f"{entry.function}, from {entry.line}"
