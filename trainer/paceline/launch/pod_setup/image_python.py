"""Find the Python that a pod's script runs on, which need not be the one that runs Paceline."""

import json
import shutil
import subprocess
import sys
from dataclasses import dataclass
from typing import Self

from paceline.launch.pod_setup import own_python

# It fails in Python 2. The last line is read, because a sitecustomize module may print others.
DESCRIBE = """
import sys
sys.path = [folder for folder in sys.path if folder]
import importlib.util, json, site
sites = site.getsitepackages() + ([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])
has_pip = importlib.util.find_spec("pip") is not None
print("\\n" + json.dumps([sys.executable, sys.version_info >= (3, 11), sys.prefix, sys.path, sites, has_pip]))
"""


@dataclass(frozen=True)
class ImagePython:
    """A Python 3 of the user's image."""

    program: str
    is_recent: bool  # 3.11 or newer.
    prefix: str
    path: list[str]
    sites: list[str]  # The folders of its installed packages.
    has_pip: bool

    @classmethod
    def find(cls) -> Self | None:
        """Return the image's Python 3, or None if the PATH has none.

        Both `python` and `python3` are tried and a recent one is preferred, because a system may keep an old version as
        `python`.
        """
        names = ("python", "python3") if own_python.is_running() else (sys.executable,)
        found = []
        for program in filter(None, map(shutil.which, names)):
            answer = subprocess.run([program, "-c", DESCRIBE], capture_output=True, check=False)
            if answer.returncode == 0:
                found.append(cls(*json.loads(answer.stdout.splitlines()[-1])))
        return max(found, key=lambda python: python.is_recent, default=None)
