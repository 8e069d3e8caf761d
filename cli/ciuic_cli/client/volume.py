"""Downloads diagnostics from a job's checkpoint volume through a temporary pod."""

import base64
import zlib
from pathlib import Path

from ciuic_api.names import AGENT_PYTHON, ANNOTATION_CHECKPOINT_PATH
from ciuic_api.spec.checkpoint import PVC_SCHEME
from ciuic_api.wire.agent_config import STORE_VOLUME_PATH
from ciuic_cli.common.errors import CliError

from .kube import Cluster, Json
from .store_pod import build_store_pod, run_pod

# The files are compressed because the kubelet limits the size of a pod's log.
_SCRIPT = """
import base64, pathlib, sys, zlib
for file in pathlib.Path(sys.argv[1]).parent.iterdir():
    if file.suffix == ".json":
        print(file.name, base64.b64encode(zlib.compress(file.read_bytes())).decode())
"""


def read_siblings(cluster: Cluster, job: Json, uri: str) -> dict[str, bytes]:
    """Return the JSON files in the same directory as a pvc:// URI, by file name. Raises CliError."""
    claim, _, key = uri.removeprefix(PVC_SCHEME).partition("/")
    annotations = job["metadata"].get("annotations") or {}
    path = (job["spec"].get("checkpoint") or {}).get("path") or annotations.get(ANNOTATION_CHECKPOINT_PATH)
    if not f"{path}/".startswith(f"{PVC_SCHEME}{claim}/"):  # The URI comes from a pod, which must not choose the claim.
        raise CliError(f"{uri} is not on the job's checkpoint volume")
    command = [AGENT_PYTHON, "-c", _SCRIPT, f"{STORE_VOLUME_PATH}/{key}"]
    lines: list[str] = []
    if run_pod(cluster, build_store_pod(job, command, {STORE_VOLUME_PATH: claim}, mount_data=False), lines.append):
        raise CliError(f"{uri} cannot be read: {''.join(lines[-1:])}")
    try:
        return {Path(name).name: zlib.decompress(base64.b64decode(data)) for name, data in map(str.split, lines)}
    except (ValueError, zlib.error) as error:
        raise CliError(f"{uri} cannot be read: {error}") from error
