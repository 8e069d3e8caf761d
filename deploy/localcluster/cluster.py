"""`up`, `down`, `status` and starting or stopping one component. Called by __main__.py."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from localcluster import (
    binaries,
    cgroups,
    components,
    configs,
    images,
    machine,
    mounts,
    network,
    nodes,
    packages,
    pki,
    probes,
    s3,
)
from localcluster.layout import BRIDGE_IP, FIRST, S3_ACCESS_KEY, S3_BUCKET, S3_PORT, S3_SECRET_KEY, Layout
from localcluster.output import Failure, progress, say


def up(layout: Layout, count: int | None) -> None:
    """Makes the cluster be there, from whatever state an earlier command or a kill left it in.

    `count`: of nodes; None: as many as there are, at first one.
    """
    network.refuse_second(layout)
    packages.ensure(layout, packages.NEEDED)
    binaries.ensure(layout, binaries.KUBERNETES[binaries.select_kubernetes_version()])
    binaries.ensure(layout, [binaries.PAUSE, binaries.CONTAINERD, binaries.BUILDKIT, binaries.VERSITYGW])
    network.claim(layout)
    network.let_pods_meet()
    for folder in (layout.run / "tmp", layout.run / "s3", layout.node_store, layout.log):
        folder.mkdir(parents=True, exist_ok=True)
    machine.remember(layout)
    machine.apply_settings()
    if count is not None:
        nodes.set_count(layout, count)
    cgroups.create(layout.nodes())
    pki.ensure(layout)
    configs.write(layout)
    fresh = not (layout.run / "etcd").exists()
    every = components.every(layout)
    started = [component.name for component in every if _ensure(layout, component, fresh)]
    for component in every:
        components.wait_ready(layout, component)
    s3.ensure_bucket()
    nodes.forget_removed(layout)
    _settle(layout)  # also where nothing was started: an `up` that did may have been killed before this
    if started:
        say(f"started {', '.join(started)}")
    say(f"the cluster is up: export KUBECONFIG={layout.kubeconfig} PATH={layout.bin}:$PATH")


def _ensure(layout: Layout, component: components.Component, fresh: bool) -> bool:
    for need in component.needs:
        components.wait_ready(layout, components.named(layout, need))
    if not components.start(layout, component):
        return False
    if component.name == "containerd":
        components.wait_ready(layout, component)
        if fresh and images.remove_containers(layout):
            components.stop(layout, component)  # it has read the containers of an earlier cluster into its memory
            components.start(layout, component)
            components.wait_ready(layout, component)
        images.ensure_pause(layout)
    for node in layout.nodes()[1:]:
        if component.name == components.of(node)[0].name:
            components.wait_ready(layout, component)
            images.ensure_pause(layout, node)
    return True


def _settle(layout: Layout) -> None:
    """Waits for what a first pod needs beyond ready components."""
    manifest = layout.config / "dns.yaml"
    applied = subprocess.run(
        [*layout.kubectl, "apply", "--server-side", "--force-conflicts", "-f", str(manifest)],
        capture_output=True,
        text=True,
    )
    if applied.returncode != 0:
        raise Failure(f"kubectl refused {manifest}: {applied.stderr.strip()}; run `up` again")
    with progress("service account and cluster DNS") as step:
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        components.wait(layout, "controller-manager", lambda: probes.api(layout, account)[0], step)
        components.wait(layout, "proxy", lambda: probes.service_dns(layout), step)


def down(layout: Layout, purge: bool) -> None:
    """Ends the cluster and removes everything of it but cached programs and (without `purge`) images."""
    owner = network.owner()
    if owner is not None and owner != layout.run:
        say(f"the cluster on this machine is of {owner}; it is left alone")
    else:
        for node in layout.nodes()[1:]:
            nodes.stop(layout, node)
        for component in reversed(components.COMPONENTS):
            with progress(f"{component.name} stopped") as step:
                components.stop(layout, component)
                if component.name == "kubelet":  # nothing starts pods again, and containerd still sees them end
                    step.tick("ending the pods")
                    cgroups.kill([cgroups.kubepods(FIRST), cgroups.BUILDKIT])
        cgroups.kill([cgroups.GROUP])
        mounts.unmount_below(layout.cache)
        network.delete_interfaces()
        network.clean_rules()
        network.let_pods_meet()
        cgroups.remove()
        machine.restore(layout)
    _delete(layout.run)
    if purge:
        _delete(layout.node_store)
    say(f"the cluster is gone; kept in {layout.cache}: programs{'' if purge else ' and images (--purge removes them)'}")


def _delete(folder: Path) -> None:
    """Deletes a folder, but never through a mount into what is mounted there."""
    mounted = mounts.below(folder)
    if mounted:
        raise Failure(f"{mounted[0]} is still mounted, so {folder} is not deleted; unmount it and run `down` again")
    if folder.exists():
        shutil.rmtree(folder)


def status(layout: Layout) -> bool:
    """Prints one line per component; True when all are ready."""
    owner = network.owner()
    if owner is None:
        print("no cluster on this machine; `python3 deploy/localcluster up` makes one")
        return False
    if owner != layout.run:
        print(f"the cluster on this machine is of {owner}")
        return False
    healthy = True
    for component in components.every(layout):
        record = components.running(layout, component)
        why = component.probe(layout) if record else "is not running"
        healthy = healthy and not why
        process = f"process {record.pid}" if record else "-"
        print(f"{component.name:<20} {process:<16} {why or 'ready'}")
        if why:
            print(f"{'':<20} log: {component.log_file(layout)}")
    print(f"kubeconfig  {layout.kubeconfig}\nprograms    {layout.bin}")
    print(f"S3          http://{BRIDGE_IP}:{S3_PORT}/{S3_BUCKET}  key {S3_ACCESS_KEY}  secret {S3_SECRET_KEY}")
    for node in layout.nodes():
        why, body = probes.api(layout, f"/api/v1/pods?fieldSelector=spec.nodeName%3D{node.name}&limit=500")
        if not why:
            print(f"pods        {len(json.loads(body)['items'])} on {node.name}")
    if not healthy:
        print("`python3 deploy/localcluster up` starts what does not run")
    return healthy


def start_one(layout: Layout, name: str) -> None:
    """Starts one component of the live cluster, or a whole node, and waits until it is ready."""
    _must_be_ours(layout)
    node = nodes.named(layout, name)
    for component in components.of(node) if node is not None else [components.named(layout, name)]:
        if components.start(layout, component):
            components.wait_ready(layout, component)
    say(f"{name} is ready")


def stop_one(layout: Layout, name: str) -> None:
    """Stops one component of the live cluster; its data stay. A node beside the first ends as if its power were cut."""
    _must_be_ours(layout)
    node = nodes.named(layout, name)
    stopped = nodes.stop(layout, node) if node is not None else components.stop(layout, components.named(layout, name))
    say(f"{name} is stopped" if stopped else f"{name} was not running")


def _must_be_ours(layout: Layout) -> None:
    network.refuse_second(layout)
    if network.owner() is None:
        raise Failure("there is no cluster on this machine; `python3 deploy/localcluster up` makes one")
