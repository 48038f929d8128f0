"""The timeouts of failure detection and shutdown that no manifest field sets."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields

VARIABLE = "PACELINE_TIMEOUTS"


@dataclass(frozen=True)
class Timeouts:
    """The timeouts between the processes of one training, in seconds. Tests inject shorter values."""

    retry: float = 10.0  # A request is retried for this long while its connections keep breaking.
    reconnect: float = 10.0  # A process that was reachable before must accept a new connection within this time.
    worker_grace: float = 10.0  # A worker is lost after this long without a connection.
    short_worker_grace: float = 6.0  # The same where the others continue at once; longer than the reporting period.
    cut_off: float = 60.0  # The coordinator waits for workers that all vanished without closing their connections.
    refusal: float = 5.0  # A failed server keeps answering with its error, so that the others learn the cause.
    stopped: float = 5.0  # A process that stays stopped (SIGSTOP) for this long is killed.
    lingering: float = 30.0  # A worker whose script has failed exits once its other threads have idled for this long.
    settle: float = 1.5  # After the first failure, the runner waits for other processes to fail by themselves.
    coordinator_exit: float = 10.0  # After SIGTERM, the coordinator waits for workers that are terminating too.
    worker_exit: float = 5.0  # After a failure, the other workers are killed this long after SIGTERM.
    server_exit: float = 10.0  # The least time that the runner gives a server after SIGTERM.
    operator_return: float = 120.0  # A pod whose processes have ended waits this long for an operator that is away.
    results_interval: float = 120.0  # With storage, a pod stores its changed files at least this often.
    results_retry: float = 900.0  # If its last upload fails, it holds its files and retries for this long.
    record_interval: float = 15.0  # A pod uploads its new output this often.
    fence: float = 5.0  # The period of the checks that no newer pod or other training has taken over the storage.

    def to_environment(self) -> dict[str, str]:
        """Return the variable that passes these timeouts to another process, or nothing for the defaults."""
        return {} if self == Timeouts() else {VARIABLE: json.dumps(asdict(self))}

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> "Timeouts":
        """Return the defaults with the overrides in PACELINE_TIMEOUTS. Raises ValueError if they are malformed."""
        text = environment.get(VARIABLE, "{}")
        with suppress(AttributeError, TypeError, ValueError):
            overrides = {name: float(seconds) for name, seconds in json.loads(text).items()}
            if all(seconds >= 0 for seconds in overrides.values()):
                return cls(**overrides)
        names = ", ".join(field.name for field in fields(cls))
        raise ValueError(
            f'{VARIABLE} is {text!r}: unset it, or set timeouts in seconds, as in {{"retry": 2}}, for any of {names}'
        )
