"""Copy files to and from a volume, in a temporary pod: `python -m paceline.launcher.volume_files COMMAND ...`.

`put PATH SHA256` stores standard input. `report FOLDER` writes a training's saved report to standard output, as a tar.
"""

import hashlib
import io
import os
import secrets
import shutil
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path

from paceline.reports.sources import saved_reports
from paceline_core.errors import PacelineError, UsageError


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    try:
        if arguments[0] == "put":
            _put(Path(arguments[1]), arguments[2])
        else:
            _report(arguments[1])
    except PermissionError as error:
        print(f"{error.strerror} for user {os.getuid()}; set fsGroup in the pods' securityContext", file=sys.stderr)
        return 1
    except (PacelineError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _put(path: Path, sha256: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{secrets.token_hex(8)}")
    try:
        with temporary.open("w+b") as file:
            shutil.copyfileobj(sys.stdin.buffer, file)
            file.seek(0)
            if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
                raise UsageError("the upload was interrupted; try again")
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _report(folder: str) -> None:
    with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as tar:
        for name, data in saved_reports.read(folder).items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
