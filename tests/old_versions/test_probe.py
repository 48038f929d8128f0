"""The parts of the probe that depend on the version of Python or torch."""

import ast
import json
import re
import subprocess
import sys
import zipfile

import pytest

from images.runtime import build
from paceline.diagnosis.observe.settings import Settings
from tests.support import old_environments, probe_modules
from tests.support.observed_jobs import TRAINING
from tests.support.private_names import dotted_names

pytestmark = pytest.mark.old_versions


def run(python, script, *arguments, folder=None, **variables):
    """Run a script, by default with Paceline's sources on the path, and return the JSON on its last line."""
    variables.setdefault("PYTHONPATH", f"{probe_modules.SOURCE}:{probe_modules.STARTUP}")
    command = [python, "-c", script, *arguments]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return json.loads(done.stdout.splitlines()[-1])


MISSING_NAMES = """
import json, pkgutil, sys
missing = []
for name in sys.argv[1:]:
    try:
        pkgutil.resolve_name(name)
    except AttributeError:
        missing.append(name)
print(json.dumps(missing))
"""


def test_python_39_imports_every_module_and_has_the_library_names_that_they_use():
    files = probe_modules.files()
    names = set()
    for name in files.keys() - {"sitecustomize", "paceline_core.backports"}:
        tree = ast.parse(files[name].read_text())
        imported = {alias.name for node in tree.body if isinstance(node, ast.Import) for alias in node.names}
        library = imported & sys.stdlib_module_names
        names |= {re.match(r"\w+(\.\w+)?", each)[0] for each in dotted_names(tree) if each.split(".")[0] in library}
    missing = run(old_environments.python_of(old_environments.OLDEST), MISSING_NAMES, *files, *sorted(names))
    assert missing == ["sys.orig_argv"], "only the hooks of Paceline's own workers may use that"


# Each function of the script reads its own stack, in a call that it makes in a particular way.
SITES = """
import functools, json, os, threading, time, torch
from paceline.diagnosis._torch.code_sites import StackReader
found = []
class Seconds:
    def __index__(self):
        site = StackReader(threading.get_ident()).read()[len(outer)]
        found.append([site.function, site.line, site.callee, len(site.loops), site.is_closure])
        return 0
class Model:
    @staticmethod
    def static(seconds):
        time.sleep(seconds if os.sep else seconds.other)
    @torch.no_grad()
    def decorated(self, seconds):
        for _ in range(1):
            while len(found) < 2:
                range(seconds or 1)
    @property
    def value(self):
        def inner():
            [1].pop(Seconds())
        return inner
outer = [None]
Model.static(Seconds())
outer = [None, None]
Model().decorated(Seconds())
outer = [None]
Model().value()
print(json.dumps(found))
"""


def test_stacks_have_the_same_names_calls_and_loops_as_in_a_new_python(python):
    assert run(python, SITES) == [
        ["Model.static", 13, "time.sleep", 0, False],
        ["Model.decorated", 18, "range", 2, False],
        ["Model.value.inner", 22, "pop", 0, True],
    ]


# It prints what the probe has measured, and the names of torch that it has missed.
MEASURED = """
import datetime, json, logging, paceline_hooks
from paceline.diagnosis._torch import collective_waits, flight_recorder
from paceline.diagnosis.probe import machine_state
missed = []
handler = logging.Handler()
handler.emit = lambda record: missed.append(record.getMessage())
logging.getLogger("paceline").addHandler(handler)
logging.getLogger("paceline").setLevel(logging.DEBUG)
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
dist.init_process_group("gloo", f"file://{os.getcwd()}/store", datetime.timedelta(seconds=77), 1, 0)
train()
before = collective_waits.operation_count()
dist.barrier()
print(json.dumps({
    "steps": paceline_hooks.observed_rank()._steps,
    "collectives": collective_waits.operation_count() - before,
    "timeout": collective_waits.timeout_seconds(),
    "has_traffic": flight_recorder.read() is not None,
    "nvml": machine_state._nvml().ANSWER,
    "missed": sorted(message.partition(" has no ")[2].partition(", so ")[0] or message for message in missed),
}))
"""
# contributing/architecture.md says what follows from these.
RECORDER = "usable torch._C._distributed_c10d._dump_fr_trace_json"
WAIT = "torch.ops._c10d_functional.wait_tensor"
MISSED = {
    "3.10": [RECORDER],
    "3.9": ["torch.distributed._functional_collectives", f"{WAIT}._op", f"{WAIT}.default._op", RECORDER],
}


def test_pods_copy_measures_a_python_for_which_it_has_no_wheels(python, tmp_path):
    copy = tmp_path / "copy"
    (copy / "wheels").mkdir(parents=True)
    with zipfile.ZipFile(copy / "wheels/nvml.whl", "w") as wheel:
        wheel.writestr("pynvml.py", "ANSWER = 42")
    (copy / "paceline-runtime.json").write_text(
        json.dumps({"pythons": {"3.12": {"nvidia-ml-py": {"wheel": "nvml.whl"}}}})
    )
    build._add_paceline(copy, "1")
    variables = Settings(str(tmp_path / "run"), "01234567", "job", 300).to_environment()
    hooks = copy / "packages/paceline/launch/startup"
    measured = run(python, TRAINING + MEASURED, folder=tmp_path, PYTHONPATH=str(hooks), **variables)
    missed = MISSED[python.resolve().name.removeprefix("python")]
    assert measured == {"steps": 5, "collectives": 1, "timeout": 77, "has_traffic": True, "nvml": 42, "missed": missed}


STORE = """
import json, torch.distributed as dist
store = dist.TCPStore("localhost", 0, 1, True)
rows = [line.split() for name in ("tcp", "tcp6") for line in open(f"/proc/net/{name}")]
print(json.dumps([row[1].split(":")[0] for row in rows if row[1].endswith(f":{store.port:04X}") and row[3] == "0A"]))
"""


def test_store_of_a_local_run_works_and_listens_on_loopback_if_torch_allows_it(python):
    variables = {"PYTHONPATH": str(probe_modules.STARTUP), "PACELINE_LOOPBACK": "1"}
    [address] = json.loads(subprocess.check_output([python, "-c", STORE], env=variables))
    assert address == "0100007F" or python == old_environments.python_of(old_environments.OLDEST)
