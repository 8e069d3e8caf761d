"""Creates a namespace with jobs, a stored run and a project directory, all of one size.

sweep-N    suspended jobs
running    a job that has printed many lines, and reports steps
finished   a completed job with results
saved      the checkpoints of a deleted job, as a script's saves are stored
"""

import tempfile
import uuid
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from benchmarks.cluster import kubectl
from benchmarks.response_times.timing import PLUGIN, Checkout
from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_store.manifest import Manifest, ShardRecord
from ciuic_store.repository.layout import RunLayout
from tests.support.cluster import cleanup, jobs
from tests.support.cluster.bucket import S3
from tests.support.kube_objects import job_class
from tests.support.projects import write_files

WRITE_RESULTS = "import sys\nfor number in range(int(sys.argv[1])): open(f'result-{number}', 'w').write('1' * 1000)"
PRINT_LINES = "for number in range({}): print('a line of the log with the number', number)"
RUN = ("run", "--gpus", "0", "--no-requirements")
CONTENT = b"1" * 1000
PYTORCH_JOB = """
apiVersion: kubeflow.org/v1
kind: PyTorchJob
metadata: {name: other}
spec:
  pytorchReplicaSpecs:
    Worker:
      replicas: 2
      template: {spec: {containers: [{name: pytorch, image: "train:1", command: [torchrun, train.py]}]}}
"""


@dataclass(frozen=True)
class Inputs:
    namespace: str
    directory: Path
    """The commands run here. It has the directory `project` and the file `other.yaml`."""
    jobs: int
    lines: int
    files: int
    results: int
    checkpoints: int

    @property
    def project(self) -> Path:
        return self.directory / "project"


@contextmanager
def create_namespace() -> Iterator[str]:
    """Yield a new namespace whose class has a store, and remove all of its jobs and objects afterward."""
    name = f"times-{uuid.uuid4().hex[:8]}"
    cleanup.make_namespace(kubectl, name)
    try:
        for body in (jobs.SECRET, job_class(name, checkpoint=jobs.STORE)):
            kubectl("create", "-n", name, "-f", "-", stdin=body)
        yield name
    finally:
        kubectl("delete", "deepseekjobclass", name, "--ignore-not-found")
        kubectl("delete", "namespace", name, "--wait=false")
        store = S3()
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(store.delete, store.keys(name)))


@contextmanager
def create_inputs(checkout: Checkout, scale: int) -> Iterator[Inputs]:
    with create_namespace() as namespace, tempfile.TemporaryDirectory() as directory:
        inputs = Inputs(
            namespace,
            Path(directory),
            jobs=10 * scale,
            lines=5000 * scale,
            files=300 * scale,
            results=30 * scale,
            checkpoints=50 * scale,
        )
        write_files(inputs.project, {f"module_{number}.py": f"NUMBER = {number}\n" for number in range(inputs.files)})
        write_files(inputs.directory, {"other.yaml": PYTORCH_JOB})
        _start_jobs(checkout, inputs)
        _store_checkpoints(inputs)
        for name, condition in (("finished", "{.status.state}=Complete"), ("running", "{.status.progress.step}")):
            kubectl("wait", "dsj", name, "-n", namespace, f"--for=jsonpath={condition}", "--timeout=120s")
        yield inputs


def _start_jobs(checkout: Checkout, inputs: Inputs) -> None:
    script = ("python", "-c", WRITE_RESULTS, str(inputs.results))
    checkout.run([*PLUGIN, *RUN, "-n", inputs.namespace, "-d", "--name", "finished", "--", *script], inputs.project)
    items = [jobs.script("running", PRINT_LINES.format(inputs.lines) + jobs.REPORT_STEPS, nodes=1)]
    items += [jobs.script(f"sweep-{n}", "pass", nodes=1, runPolicy={"suspend": True}) for n in range(inputs.jobs - 2)]
    kubectl("create", "-n", inputs.namespace, "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": items})


def _store_checkpoints(inputs: Inputs) -> None:
    """Write the objects directly, because each commit would list the chunks of all earlier ones."""
    layout = RunLayout(f"e2e/{inputs.namespace}/saved", "writer")
    objects = {layout.get_key("attempts", f"{layout.get_name(1)}.json"): msgspec.json.encode(Attempt(attempt=1))}
    for step in range(1, inputs.checkpoints + 1):
        checkpoint = CheckpointId(step, 1)
        name = layout.get_name(checkpoint)
        chunk = f"0/{name}.files"
        record = ShardRecord(
            rank=0,
            world_size=1,
            checkpoint=checkpoint,
            size_bytes=len(CONTENT),
            crc32s=(zlib.crc32(CONTENT),),
            token=name,
            chunks={chunk: len(CONTENT)},
        )
        manifest = Manifest(checkpoint=checkpoint, world_size=1, compatibility_key="", shards=(record,))
        objects[layout.get_key("chunks", chunk)] = CONTENT
        objects[layout.get_key("steps", name, record.object_name)] = CONTENT
        objects[layout.get_record_key(name, 0)] = msgspec.json.encode(record)
        objects[layout.get_manifest_key(name)] = msgspec.json.encode(manifest)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(S3().write, objects, objects.values()))
