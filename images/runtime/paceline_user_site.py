"""Put Paceline's hooks on the path of a Python whose PYTHONPATH the command has replaced.

An installed Paceline does that with a .pth file in site-packages, which a copy cannot write to. So the command gets a
PYTHONUSERBASE in the copy, where a .pth file imports this module. It restores the real user site at once, so that the
user's packages and `pip install --user` are unaffected. A virtual environment ignores the user site, and this with it.
"""

import os
import site
import sys

_here = os.path.dirname(os.path.abspath(__file__))
_root = os.path.abspath(os.path.join(_here, "../../../.."))
_hooks = os.path.join(_root, "packages/paceline/launch/startup")

_user_base = os.environ.pop("PACELINE_USER_BASE", "")
os.environ.pop("PYTHONUSERBASE", None)
if _user_base:
    os.environ["PYTHONUSERBASE"] = _user_base
sys.path.remove(_here)
site.USER_BASE = None
site.USER_SITE = None
site.addusersitepackages(set())

if _hooks not in sys.path and not sys.flags.ignore_environment:
    sys.path.insert(0, _hooks)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [_hooks, os.environ.get("PYTHONPATH")]))
