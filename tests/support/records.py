"""Pods that write a record: real entrypoints around a shell script, and recorders without any processes."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from paceline.diagnosis.reports.sources.run_folders import Run
from paceline.diagnosis.reports.story import run_story
from paceline.launch.pod.pod_recorder import PodRecorder
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest import record_policy, validation
from paceline_core.manifest.record_policy import RecordSettings
from tests.support.runs import manifest

UID = "0f0e0d0c-0b0a-4908-8706-050403020100"
INTERVAL = 0.1


def launch_of(pod, attempt=0, workers=1, interval=INTERVAL, strategy="AllReduce", **spec):
    role, _, ordinal = pod.partition("-")
    training = validation.training(manifest(["python", "train.py"], strategy, workers=workers, **spec))
    return ProcessSettings(
        Role(role),
        int(ordinal),
        "test",
        f"{attempt:032x}",
        training.spec,
        ("127.0.0.1:1",),
        uid=UID,
        attempt=attempt,
        node=f"node-{attempt}",
        timeouts=Timeouts(record_interval=interval),
    )


def settings_of(to, **settings):
    return RecordSettings(location=record_policy.location(str(to), "test", UID), **settings)


@contextmanager
def start_pod(to: Path | str, launch: ProcessSettings, script: str, variables=None, output=None, **settings):
    """Start a pod's entrypoint with a shell script instead of a training. If it still runs at the end, kill it."""
    environment = os.environ | launch.to_environment() | settings_of(to, **settings).to_environment()
    pod = subprocess.Popen(
        [sys.executable, "-m", "paceline.entrypoint", "sh", "-c", script],
        env=environment | (variables or {}),
        stdout=output or subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    with pod:
        try:
            yield pod
        finally:
            if pod.poll() is None:
                os.killpg(pod.pid, signal.SIGKILL)


def run_pod(to, launch, script, **options):
    """Run a pod to its end, and return its exit code and its errors."""
    with start_pod(to, launch, script, **options) as pod:
        errors = pod.communicate(timeout=120)[1]
    return pod.returncode, errors


def recorder_of(to, launch, on_state=lambda _: None, **settings):
    """Return a recorder that has begun an attempt."""
    recorder = PodRecorder(settings_of(to, **settings), launch.timeouts.record_interval, on_state)
    recorder.begin(launch)
    return recorder


def story_of(folder):
    """Return the story of a local run that has ended."""
    return run_story.read(folder, "test", Run(folder).result())
