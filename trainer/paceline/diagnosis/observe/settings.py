"""The settings that one `paceline observe` command, an *observer*, passes to its ranks and to its analysis."""

from __future__ import annotations

import json
import signal
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from paceline.base import json_text

VARIABLE = "PACELINE_OBSERVE"
# The signals that are meant for the observed command.
SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)


@dataclass(frozen=True)
class Settings:
    """The settings of one observer."""

    folder: str  # An absolute path.
    observer: str  # Eight random hexadecimal digits.
    name: str
    stall_seconds: float
    samples_stacks: bool = True
    metrics_port: int | None = None
    program: str = ""  # The title of the report and the live page.
    notes: str = ""  # The local file in which processes note the exceptions that end them.
    is_private: bool = False  # The folder stays on this machine, so it also gets errors' texts and running stacks.
    node: str = ""  # The machine's name, if its host name does not identify it.
    has_own_limit: bool = False  # The user has set `stall_seconds`, so the script's timeout does not shorten them.
    is_supervised: bool = False  # A rank may end its own process, because a restart follows. Otherwise it only reports.
    stall_timeout: float | None = None  # `runPolicy.stallTimeoutSeconds`.
    probe_file: str = ""  # The local file in which processes say why they cannot be measured.
    profile_key: str = ""  # It signs the requests for a supervised rank's profile.
    output: str | None = None  # The run folder, to which a rank writes its trace at its end.

    @property
    def collective_notes(self) -> str:
        """Return the local file in which the ranks note their last collectives, or "" if there is none."""
        return self.notes and f"{self.notes}.collectives"

    def to_environment(self) -> dict[str, str]:
        """Return the variable that holds these settings."""
        return {VARIABLE: json_text.dumps(asdict(self))}

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Settings:
        """Read the settings from their variable."""
        return cls(**json.loads(environment[VARIABLE]))
