"""`paceline top --web`: print the URL of a running training's live page."""

import time

from paceline.client.cluster_training import ClusterTraining
from paceline.reports.sources.run_folders import Run
from paceline.reports.sources.training_source import TrainingSource
from paceline.terminal.text import printable
from paceline_core.errors import SpecError

PAUSE_SECONDS = 2.0


def web(source: TrainingSource) -> None:
    """Print the URL. For a training in a cluster, forward a port until it ends or until Ctrl-C. Raises SpecError."""
    if isinstance(source, Run):
        address = source.watch()
        if address is None or not source.is_active():
            raise SpecError([f"{source.name}: has ended; use `paceline report` to view it"])
        print(printable(f"watch  {address}"))
    elif isinstance(source, ClusterTraining):
        _forward(source)


def _forward(source: ClusterTraining) -> None:
    port = 0
    warned = False
    while True:
        try:
            if source.has_ended():
                break
            with source.kubectl.forward(source.namespace, source.first_pod(), source.page_port, port) as forwarding:
                if not port:
                    print(f"watch  http://127.0.0.1:{forwarding.port}/   (Ctrl-C to stop)", flush=True)
                port = forwarding.port
                warned = False
                forwarding.wait()
        except SpecError as error:
            if not port:
                raise
            if not warned:
                print(printable(f"{error}; retrying"), flush=True)
            warned = True
        time.sleep(PAUSE_SECONDS)
    print(printable(f"{source.name} has ended"))
