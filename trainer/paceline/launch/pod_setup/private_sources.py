"""Find the dependencies that a pyproject.toml takes from another source than pip's index.

pip ignores the tables of uv, Poetry and PDM, so it would install whichever public package has the same name.
"""

import re
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

Table = dict[str, Any]
PUBLIC_HOSTS = ("pypi.org", "pypi.python.org", "download.pytorch.org")
SOURCE_KEYS = {"git", "url", "path", "file", "workspace"}


def name_of(requirement: str) -> str:
    """Return the normalized name of a requirement's package."""
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement.strip())[0]).lower()


def names(requirements: Sequence[str], folders: Sequence[Path], pip_index: str) -> set[str]:
    """Return the names of the private packages, which pip must not look up in its index.

    `folders` are those of the project and of its workspace.

    Raises ValueError, TypeError or AttributeError if a file is malformed.
    """

    def is_private(url: str) -> bool:
        return urlsplit(url).hostname not in PUBLIC_HOSTS and not (url and _address(url) == _address(pip_index))

    tools = [_read(folder / "pyproject.toml").get("tool", {}) for folder in folders]
    tools += [{"uv": _read(folder / "uv.toml")} for folder in folders]
    indexes = [index for tool in tools for index in _indexes(tool)]
    private_indexes = [index for index in indexes if "url" in index and is_private(index["url"])]
    usable = {str(index.get("name")).lower() for index in indexes} | {"pypi"}
    usable -= {str(index.get("name")).lower() for index in private_indexes}
    private = {
        name_of(name)
        for tool in tools
        for name, source in _sources(tool)
        if SOURCE_KEYS & source.keys() or (source.get("index") or source.get("source") or "pypi").lower() not in usable
    }
    if any(not index.get("explicit") and index.get("priority") != "explicit" for index in private_indexes):
        # Any package may come from such an index, and only a lock file tells which ones do not.
        locked = [package for folder in folders for package in _read(folder / "uv.lock").get("package", ())]
        public = {each.get("name") for each in locked if not is_private(each.get("source", {}).get("registry", ""))}
        private |= set(map(name_of, requirements)) - public
    return private - {name_of(requirement) for requirement in requirements if "@" in requirement}  # NAME @ URL


def _read(file: Path) -> Table:
    return tomllib.loads(file.read_text("utf-8")) if file.is_file() else {}


def _address(url: str) -> str:
    """Return a URL without its scheme and credentials."""
    parts = urlsplit(url)
    return parts.netloc.rpartition("@")[2] + parts.path.rstrip("/")


def _indexes(tool: Table) -> Iterator[Table]:
    uv = tool.get("uv", {})
    for table in (uv, uv.get("pip", {})):
        yield from table.get("index", ())
        urls = (table.get("index-url"), *table.get("extra-index-url", ()), *table.get("find-links", ()))
        yield from ({"url": url} for url in urls if url)
    for manager in ("poetry", "pdm"):
        yield from tool.get(manager, {}).get("source", ())


def _sources(tool: Table) -> Iterator[tuple[str, Table]]:
    """Yield (package, source) for each source in the uv and Poetry tables. A package can have one per platform."""
    for table in (tool.get("uv", {}).get("sources", {}), tool.get("poetry", {}).get("dependencies", {})):
        for name, value in table.items():
            sources = value if isinstance(value, list) else [value]
            yield from ((name, source) for source in sources if isinstance(source, dict))
