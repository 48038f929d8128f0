"""Record the scripts again, on a quiet machine: `python -m tests.recordings [NAME ...]`."""

import gzip
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

FOLDER = Path(__file__).parent
RANKS = {"teacher": 1, "validation": 1, "gan": 4, "metrics": 2}
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]

for name in sys.argv[1:] or RANKS:
    ranks = RANKS[name]
    with tempfile.TemporaryDirectory() as run:
        launcher = [*TORCHRUN, f"--nproc-per-node={ranks}"] if ranks > 1 else []
        observe = [sys.executable, "-m", "paceline.cli", "observe", f"--run-dir={run}", "--"]
        variables = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        subprocess.run([*observe, sys.executable, *launcher, "scripts.py", name], cwd=FOLDER, env=variables, check=True)
        logs = [list(map(json.loads, log.read_text().splitlines())) for log in sorted(Path(run).rglob("rank-*"))]
    for record in (record for log in logs for record in log if record.get("worker")):
        record["worker"]["node"] = "node"
    (FOLDER / f"{name}.json.gz").write_bytes(gzip.compress(json.dumps(logs).encode(), mtime=0))
