"""A running pod for the job sweep-1e-4 of the sample cluster, whose first two attempts are in the sample store."""

import time

from ciuic_api.pod_log import LINES_PER_MARKER, Position, format_marker
from deepseekjob.cluster.kube import JOBS
from tests.support.fakes.sample_cluster import stamp


class SamplePod:
    """The pod of attempt 3. `output` is what the kubelet has, and `tails` has the limit of each read."""

    def __init__(self, cluster, monkeypatch):
        self.output = []
        self.tails = []
        self._count = 0
        self._start = time.time()
        cluster.objects[f"{JOBS}/namespaces/research/deepseekjobs/sweep-1e-4"]["status"] |= {
            "attempt": 3,
            "nextIncarnation": 4,
        }
        labels = {"ciuic.io/slot": "0", "ciuic.io/incarnation": "3"}
        pod = {
            "metadata": {"name": "sweep-1e-4-0-3", "uid": "pod", "labels": labels},
            "spec": {"nodeName": "gpu-000"},
            "status": {"containerStatuses": [{"name": "trainer", "state": {"running": {}}}]},
        }
        list_objects = cluster.list_objects
        monkeypatch.setattr(cluster, "list_pods", lambda _: [pod])
        monkeypatch.setattr(
            cluster, "list_objects", lambda path, *rest: [pod] if path.endswith("/pods") else list_objects(path, *rest)
        )
        monkeypatch.setattr(cluster, "log_lines", self._read)
        self.print("[agent] started")

    def print(self, *lines):
        written = []
        for line in lines:
            at = stamp(self._start + self._count / 1000)
            if self._count % LINES_PER_MARKER == 0:
                written.append(f"{at} {format_marker(Position(3, self._count), 3)}")
            written.append(f"{at} {line}")
            self._count += 1
        self.output += written

    def _read(self, _pod, tail=None, **_options):
        self.tails.append(tail)
        return iter(self.output[-(tail or 0) :])
