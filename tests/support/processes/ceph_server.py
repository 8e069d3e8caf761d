"""A Ceph cluster on loopback: a monitor, an OSD that keeps its data in memory, and the S3 gateway (RGW)."""

import socket
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import botocore.session

from tests.support.cluster.jobs import wait_until
from tests.support.processes.schedulers import run_process
from tools.localcluster import packages
from tools.localcluster.layout import Layout
from tools.processes.api_server import free_ports
from tools.processes.s3_server import ACCESS_KEY, SECRET_KEY
from tools.processes.waiting import GUARD_SECONDS

PACKAGES = {"ceph-mon": "ceph-mon", "ceph-osd": "ceph-osd", "radosgw": "radosgw"}
SETTINGS = """
[global]
fsid = {cluster}
mon host = v2:127.0.0.1:{monitor_port}
auth cluster required = none
auth service required = none
auth client required = none
ms mon client mode = crc
run dir = {directory}
crash dir = {directory}
admin socket =
log file = {directory}/$name.log
mon cluster log file = {directory}/cluster.log
mon data = {directory}/monitor
mon data avail crit = 0
osd data = {directory}/osd
osd objectstore = memstore
osd pool default size = 1
osd pool default pg num = 1
osd pool default pgp num = 1
osd crush chooseleaf type = 0
rgw data = {directory}
rgw frontends = beast endpoint=127.0.0.1:{gateway_port}
rgw thread pool size = 32
[osd]
public addr = 127.0.0.1
cluster addr = 127.0.0.1
"""


@contextmanager
def serve_ceph(directory: Path, bucket: str) -> Iterator[str]:
    """Run the cluster with one empty bucket and yield its endpoint."""
    packages.ensure(Layout.from_environment(), PACKAGES)
    monitor_port, gateway_port = free_ports(2)
    cluster = str(uuid.uuid4())
    osd = str(uuid.uuid4())
    settings = directory / "ceph.conf"
    monitors = str(directory / "monmap")
    log = directory / "daemons.log"
    settings.write_text(
        SETTINGS.format(cluster=cluster, directory=directory, monitor_port=monitor_port, gateway_port=gateway_port)
    )
    (directory / "osd").mkdir()

    def run(*command: str) -> None:
        subprocess.run([*command, "-c", settings], check=True, timeout=GUARD_SECONDS)

    with ExitStack() as stack:
        daemons = []

        def start(*command: str) -> None:
            daemons.append(stack.enter_context(run_process([*command, "-f", "-c", str(settings)], log)))

        def is_ready() -> bool:
            assert all(daemon.poll() is None for daemon in daemons), log.read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", gateway_port)) == 0

        run("monmaptool", "--create", "--fsid", cluster, "--addv", "a", f"[v2:127.0.0.1:{monitor_port}]", monitors)
        run("ceph-mon", "-i", "a", "--mkfs", "--monmap", monitors)
        start("ceph-mon", "-i", "a")
        run("ceph", "osd", "new", osd)
        run("ceph-osd", "-i", "0", "--mkfs", "--osd-uuid", osd)
        start("ceph-osd", "-i", "0")
        start("radosgw")
        wait_until("the Ceph gateway is ready", is_ready, log.read_text)
        keys = (f"--access-key={ACCESS_KEY}", f"--secret-key={SECRET_KEY}")
        run("radosgw-admin", "user", "create", "--uid=tests", "--display-name=tests", *keys)
        endpoint = f"http://127.0.0.1:{gateway_port}"
        client = botocore.session.Session().create_client(
            "s3", "us-east-1", endpoint_url=endpoint, aws_access_key_id=ACCESS_KEY, aws_secret_access_key=SECRET_KEY
        )
        client.create_bucket(Bucket=bucket)
        yield endpoint
