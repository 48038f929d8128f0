"""`paceline logs`: print one pod's log from the cluster or from the training's record, or follow a training."""

import argparse
import re
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable, printable_log_line
from paceline.cli import follow
from paceline.client import Client, TrainingInfo, pod_logs, records
from paceline.client.api import TRAININGS, Api
from paceline.client.kubectl import KubectlError
from paceline.client.pod_logs import LogOptions, NoPod
from paceline.client.records import RecordAddress
from paceline.diagnosis.reports.sources import run_folders
from paceline.launch.record import layout
from paceline.launch.record.stored_logs import LogQuery
from paceline_core.errors import SpecError

LONGEST = 2000  # Characters shown per line of a pod's own log.
STORED_LONGEST = 2 << 20  # A stored line is shown whole.
DEFAULT_POD = "worker-0"
NOT_PLAIN = re.compile(rb"[^\n -~]")


def logs(options: argparse.Namespace) -> int:
    """Print a log, and return the exit code."""
    if options.replica and not layout.POD.fullmatch(options.replica):
        raise SpecError([f"{options.replica}: is not a pod of this training; name one like worker-0 or ps-0"])
    if options.previous and options.follow:
        raise SpecError(["--previous shows a log that has ended, so it cannot be followed; remove one of the two"])
    name = options.name
    if "://" in name or ("/" in name and options.namespace is None):
        if not records.is_address(name) and run_folders.at(name) is not None:
            raise SpecError([f"{name}: is a run folder, whose logs are plain files; see {Path(name, 'logs')}"])
        record = RecordAddress.of_address(name, options.run_as_user)
        return _stored(
            record, Client(options.namespace, options.context).api if record.needs_cluster else None, options
        )
    client = Client(options.namespace, options.context)
    resource = client.api.get(TRAININGS, name)
    if resource is None:
        options.follow = False  # No more lines will come.
        return _stored(records.of_deleted(client.api, name), client.api, options)
    return _of_training(client, TrainingInfo(resource), options)


def _of_training(client: Client, training: TrainingInfo, options: argparse.Namespace) -> int:
    name = training.name
    is_past = options.previous or options.attempt is not None
    if (
        options.follow
        and not is_past
        and not (training.has_ended and records.may_have_logs(training) and _lacks_pod(client, name, options.replica))
    ):
        replicas = [options.replica] if options.replica else []
        return follow.follow(client, name, replicas, options.tail, since=options.since, timestamps=options.timestamps)
    failed = None if options.replica else training.failed_replica
    pod = options.replica or failed or DEFAULT_POD
    why = f"{name}: cannot show an earlier log"
    if not is_past and not options.follow:
        try:
            log = pod_logs.read(client.api, training, pod, LogOptions(options.tail, options.since, options.timestamps))
        except (NoPod, KubectlError) as error:  # The kubelet of a lost node does not answer.
            if not records.may_have_logs(training):
                raise
            why = str(error)
        else:
            _announce(name, failed)
            for line in log.removesuffix("\n").split("\n") if log else ():
                print(printable_log_line(line, LONGEST))
            return 0
    record = RecordAddress.of_training(training)
    if record is None:
        raise SpecError([f"{why}: {records.NO_RECORD}"])
    _announce(name, failed)
    _stored(record, client.api, options, pod, training)
    return follow.FAILED if options.follow and not is_past and training.phase == "Failed" else 0


def _lacks_pod(client: Client, name: str, replica: str | None) -> bool:
    return client.api.get("pods", f"{name}-{replica or DEFAULT_POD}") is None


def _announce(name: str, failed: str | None) -> None:
    if failed:
        standard_streams.say(printable(f"{name} has failed; this is the log of {failed}", LONGEST))


def _stored(
    record: RecordAddress,
    api: Api | None,
    options: argparse.Namespace,
    pod: str = "",
    training: TrainingInfo | None = None,
) -> int:
    query = LogQuery(
        pod=pod or options.replica or DEFAULT_POD,
        attempt=options.attempt,
        previous=options.previous,
        current_attempt=training.attempt if training else 0,
        tail=options.tail,
        since=None if options.since is None else max(0.0, time.time() - options.since),
        follow=options.follow and not (training and training.has_ended),
    )
    _print(record.log(api, query), options.timestamps)
    return 0


def _print(chunks: Iterable[bytes], timestamps: bool) -> None:
    """Print stored lines. Most chunks hold only plain characters, which need no look at each line."""
    for chunk in chunks:
        text = records.without_prefixes(chunk, timestamps)
        if NOT_PLAIN.search(text):
            lines = text.decode(errors="replace").split("\n")[:-1]
            sys.stdout.write("".join(printable_log_line(line, STORED_LONGEST) + "\n" for line in lines))
        else:
            sys.stdout.write(text.decode())
        sys.stdout.flush()
