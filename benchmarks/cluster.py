"""Reaches the local cluster and the ranks in its pods, for the benchmarks that inject faults."""

import json
import os
import subprocess
from typing import Any

from tools.python_environment import cache_directory

CACHE = cache_directory()
KILL = """
import os, signal, time
pids = []
for name in os.listdir('/proc'):
    if name.isdigit():
        try:
            parent = open(f'/proc/{name}/stat').read().rpartition(')')[2].split()[1]
            if open(f'/proc/{parent}/comm').read().strip() == 'fork-parent':
                pids.append(int(name))
        except OSError:
            continue
WIPE
print(time.time())
for pid in pids:
    os.kill(pid, signal.SIGKILL)
"""
WIPE = "import glob; [open(p, 'r+b').truncate(0) for p in glob.glob('/ciuic/memory/rank-*/buffer-*')]"


def kubectl(*args: str, stdin: str | dict[str, Any] | None = None, check: bool = True) -> Any:
    text = json.dumps(stdin) if isinstance(stdin, dict) else stdin
    env = os.environ | {"KUBECONFIG": os.environ.get("KUBECONFIG") or str(CACHE / "run" / "admin.conf")}
    command = [str(CACHE / "bin" / "current" / "kubectl"), *args]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=check, env=env)
