"""The virtual clock, streams and events, and the record of where the host waited for them."""

import atexit
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import torch

QUEUE_LENGTH = 1024  # The host blocks once so many operations are unfinished, as it does with CUDA.
EXIT_SECONDS = 5.0  # For the work that is still queued at exit.
_real_time = time.perf_counter
_local = threading.local()
_lock = threading.RLock()
streams = weakref.WeakSet()


class Sync(NamedTuple):
    """One wait of the host. Autograd's device thread counts as the training thread, which waits for it."""

    in_training_thread: bool
    place: str
    spins: bool  # CUDA keeps a CPU busy while it waits for anything but a blocking event.


class Point:
    """The end of one piece of work. `order` counts the pieces of each stream that are certain to have ended by then."""

    def __init__(self, stream, order):
        self.stream = stream
        self.order = order
        self.time = None  # On the virtual clock. It is known once the work has been computed.
        self._waiters = []

    def is_within(self, order):
        return order.get(self.stream, 0) >= self.order[self.stream]

    def reach(self, at):
        with _lock:
            self.time = at
        for waiter in self._waiters:
            waiter.set_result(None)

    def computed(self):
        """Block until the time is known, and return it. As in a call of CUDA, Python's signal handlers cannot run."""
        with _lock:
            if self.time is not None:
                return self.time
            self._waiters.append(waiter := torch.futures.Future())
        waiter.wait()
        return self.time


def _merged(first, second):
    return first | {stream: count for stream, count in second.items() if count > first.get(stream, 0)}


class Clock:
    """The host's time, and what the host knows to have finished."""

    def __init__(self):
        self.skips = False
        self.syncs = []
        self.errors = []  # As with CUDA, every later wait raises the first.
        self.seen = {}  # An order, as in Point.
        self._skipped = 0.0
        self._transfers = []

    def now(self):
        return _real_time() + self._skipped

    def advance(self, until):
        if self.skips:
            with _lock:
                self._skipped += max(0.0, until - self.now())
        else:
            time.sleep(max(0.0, until - self.now()))

    def wait(self, point, spins=True):
        """Block the host. A wait for something that it has already seen finish cannot block."""
        if not point.is_within(self.seen):
            thread = threading.current_thread()
            is_training = thread is threading.main_thread() or thread.name.startswith("Dummy")
            self.syncs.append(Sync(is_training, _caller(), spins))
        self.advance(point.computed())
        self.saw(point)

    def saw(self, point):
        with _lock:
            self.seen = _merged(self.seen, point.order)
            self.end_transfers(lambda end, _: end.is_within(self.seen))
        if self.errors:
            raise RuntimeError(f"sim error: {self.errors[0]}")

    def add_transfer(self, end, source, finish):
        """Call `finish` once the host has seen the end of a copy. `source` is the pinned tensor of an upload."""
        with _lock:
            self._transfers.append((end, source, finish))

    def end_transfers(self, is_due):
        with _lock:
            transfers, self._transfers = self._transfers, []
            for end, source, finish in transfers:
                if is_due(end, source):
                    finish()
                else:
                    self._transfers.append((end, source, finish))

    def fail(self, problem):
        if not self.errors:
            print(f"sim error: {problem}", file=sys.stderr)
        self.errors.append(problem)


clock = Clock()


class Job(NamedTuple):
    """One piece of work in a stream."""

    end: Point
    queued_at: float
    task: Callable[[], object] | None
    seconds: float
    after: Point | None


class Stream:
    """A queue of work. The caller computes it at once, or else a thread does, once a collective before it has ended."""

    stream_id = device_index = device_type = 0  # FSDP2 passes these to an operator that does nothing.

    def __init__(self, device=None, priority=0):
        self.free_at = 0.0
        self.order = {}
        self.freed = []  # The other streams' last uses of memory that this one may reuse, as (stream, count).
        self.thread = None
        self._jobs = deque()
        self._ends = deque()
        streams.add(self)

    @property
    def is_blocked(self):
        return bool(self._jobs)

    def submit(self, task=None, seconds=0.0, after=None, blocks=False):
        """Queue work, and return its end. It starts `after` a point of another stream; `blocks` marks a collective."""
        with _lock:
            self.order = (_merged(self.order, after.order) if after else self.order) | {
                self: self.order.get(self, 0) + 1
            }
            job = Job(Point(self, self.order), clock.now(), task, seconds, after)
            self._ends.append(job.end)
            oldest = self._ends.popleft() if len(self._ends) > QUEUE_LENGTH else None
            if self._jobs or blocks or (after and after.time is None):
                self._jobs.append(job)
                if len(self._jobs) == 1:
                    self.thread = threading.Thread(target=self._catch_up, name="sim-stream", daemon=True)
                    self.thread.start()
            else:
                job.end.reach(self._compute(job))
        if oldest and oldest.computed() > clock.now():
            clock.advance(oldest.time)
        return job.end

    def _compute(self, job):
        self.free_at = max(self.free_at, job.queued_at, job.after.computed() if job.after else 0.0)
        if job.task:
            job.task()
        self.free_at += job.seconds
        return self.free_at

    def _catch_up(self):
        has_more = True
        while has_more:
            job = self._jobs[0]
            try:
                with torch.inference_mode():  # It permits writing to every kind of tensor.
                    self._compute(job)
            except Exception as error:
                clock.fail(repr(error))
            with _lock:
                self._jobs.popleft()
                has_more = bool(self._jobs)
                job.end.reach(self.free_at)

    def wait_event(self, event):
        self.submit(after=event.point)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def query(self):
        return self.record_event().query()

    def synchronize(self):
        clock.wait(self.submit())

    def __enter__(self):
        _local.streams = (*getattr(_local, "streams", ()), self)
        return self

    def __exit__(self, *_):
        _local.streams = _local.streams[:-1]


class Event:
    """A point in a stream."""

    def __init__(self, enable_timing=False, blocking=False):
        self.point = None
        self._has_timing = enable_timing
        self._spins = not blocking

    def record(self, stream=None):
        self.point = (stream or current_stream()).submit()

    def wait(self, stream=None):
        (stream or current_stream()).wait_event(self)

    def query(self):
        if self.point is None:
            return True
        if self.point.time is None or self.point.time > clock.now():
            return False
        clock.saw(self.point)
        return True

    def synchronize(self):
        if self.point is not None:
            clock.wait(self.point, self._spins)

    def elapsed_time(self, end):
        if not (self._has_timing and end._has_timing):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if not (self.query() and end.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return (end.point.time - self.point.time) * 1e3


default = Stream()


def current_stream(device=None):
    return (default, *getattr(_local, "streams", ()))[-1]


def synchronize(device=None):
    """Wait for all streams."""
    joined = Stream()
    for stream in list(streams):
        joined.submit(after=stream.submit())
    joined.synchronize()


@atexit.register
def _finish_queued_work():
    """Let the streams' threads end, because one that is within torch when Python exits aborts the process."""
    deadline = time.monotonic() + EXIT_SECONDS
    for stream in list(streams):
        if stream.thread is not None:
            stream.thread.join(max(0.0, deadline - time.monotonic()))


def _caller():
    """Return the innermost line of Paceline that is running, or `script`."""
    frame = sys._getframe()
    while frame and "/paceline/" not in frame.f_code.co_filename:
        frame = frame.f_back
    return f"{frame.f_code.co_filename.rpartition('/paceline/')[2]}:{frame.f_lineno}" if frame else "script"
