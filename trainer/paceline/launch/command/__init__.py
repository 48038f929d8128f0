"""The launcher Command: each pod runs its command once, and Paceline only measures the ranks that it starts.

The ranks have the probe of `paceline observe`, and write their logs to a private folder of the pod. The `wrapper`
around the command has a `relay`, which exports their metrics and passes their records to the `coordinator`. That feeds
the statistics of `paceline observe`. No rank ever waits for any of these.
"""

from collections.abc import Sequence

from paceline.launch.startup.paceline_runtime import own_command

PRIVATE_FOLDER = "PACELINE_PRIVATE_FOLDER"  # Where the wrapper creates its folder, instead of in TMPDIR.


def wrapped(command: Sequence[str]) -> list[str]:
    """Return the command line that runs a worker's command under the wrapper."""
    return [*own_command("paceline.launch.command.wrapper"), *command]
