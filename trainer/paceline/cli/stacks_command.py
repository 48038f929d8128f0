"""`paceline stacks`: print the Python stacks of all workers, grouped by equal stack."""

from concurrent.futures import ThreadPoolExecutor

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable
from paceline.diagnosis.reports.sources.training_source import CONCURRENCY, WORKER, PageSource, TrainingSource
from paceline.diagnosis.stalls import stacks
from paceline.diagnosis.stalls.stacks import Stacks
from paceline_core.errors import SpecError

SHOWN = 5  # Maximum number of problems to print.


def print_stacks(source: TrainingSource) -> None:
    """Print the stacks, and the workers that did not answer. Raises SpecError if none did."""
    processes = source.processes("stacks")
    # A worker cannot answer while a call holds the GIL, but the control server then has its stacks.
    frozen = [_fetch(process) for process in processes if process.replica in ("ps-0", "coordinator-0")]
    found = next((answer for answer in frozen if isinstance(answer, dict)), {})
    known = {f"{WORKER}{worker}" for worker in found}
    asked = [process for process in processes if process.replica.startswith(WORKER) and process.replica not in known]
    problems = []
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        for process, answer in zip(asked, pool.map(_fetch, asked), strict=True):
            if isinstance(answer, str):
                problems.append(answer)
            else:
                # A pod of the launcher Command answers for all its ranks. Nobody can overrule a worker's own answer.
                own = {worker: each for worker, each in answer.items() if f"{WORKER}{worker}" == process.replica}
                found = answer | found | own
    if not found:
        raise SpecError([f"{source.name}: {problem}" for problem in problems[:SHOWN] or ["no worker has a stack"]])
    print("\n\n".join("\n".join(stacks.lines([group])) for group in stacks.grouped(found)))
    for problem in problems[:SHOWN]:
        standard_streams.say(printable(f"no stack of {problem}"))
    if len(problems) > SHOWN:
        standard_streams.say(f"no stack of {len(problems) - SHOWN} more workers")


def _fetch(process: PageSource) -> dict[int, Stacks] | str:
    """Return the stacks that a process serves, by worker, or an error message."""
    try:
        return {int(worker): stacks.read(data) for worker, data in process.fetch()["workers"].items()}
    except SpecError as error:
        return f"{process.replica}: {error}"
    except (AttributeError, KeyError, TypeError, ValueError):
        return f"{process.replica}: returned invalid stacks"
