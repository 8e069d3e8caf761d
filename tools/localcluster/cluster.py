"""Create, inspect and remove the cluster, and start or stop individual components."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from tools.localcluster import (
    background,
    binaries,
    builds,
    cgroups,
    components,
    configs,
    go_build,
    images,
    locking,
    machine,
    mounts,
    network,
    nodes,
    packages,
    pki,
    probes,
    python_packages,
    s3,
)
from tools.localcluster.layout import BRIDGE_IP, FIRST_NODE, S3_ACCESS_KEY, S3_BUCKET, S3_PORT, S3_SECRET_KEY, Layout
from tools.localcluster.output import Failure, print_message, progress


def up(layout: Layout, node_count: int | None, trainer: str | None = None, *, has_egress: bool = False) -> None:
    """Create or repair the cluster and wait until it is ready.

    If `node_count` is None, an existing cluster keeps its nodes and a new cluster gets one node. With the name of a
    `trainer` image, the project's images are built too, during any compilation. With `has_egress`, pods
    can reach what the host can. Tests leave that off, so that they cannot depend on the internet by accident.
    """
    version = binaries.select_cluster_version(layout)
    compiled = [binaries.PAUSE, binaries.BUILDKIT, binaries.VERSITYGW]
    if missing := [target.name for target in compiled if not (layout.store / target.key).exists()]:
        print_message(
            f"Compiling {', '.join(missing)} in the background. This takes a few minutes, on the first run only."
        )
    # This may install a Debian package, which must not happen silently in the background.
    python_packages.ensure_pip(layout)
    with background.prefetch(lambda: binaries.ensure(layout, compiled)):
        packages.ensure(layout, packages.CLUSTER_PACKAGES)
        binaries.ensure(layout, [*binaries.KUBERNETES[version], binaries.select_containerd(version), binaries.PAUSE])
        _prepare_host(layout, node_count, version, has_egress=has_egress)
        if trainer is not None:
            _start_components(layout, [components.get_by_name(layout, "containerd")])
            with locking.exclusive(layout, "build-lock"):
                images.ensure_base(layout)
                binaries.ensure(layout, [binaries.BUILDKIT])
                _start_components(layout, [components.get_by_name(layout, "buildkitd")])
                builds.build_project_images(layout, trainer)
        binaries.ensure(layout, compiled)
    _start_components(layout, components.list_all(layout))
    builds.distribute_agent_image(layout)
    s3.ensure_bucket()
    nodes.delete_stale_objects(layout)
    _prepare_for_pods(layout)  # Always run this step, because a previous `up` may have been killed before it.
    go_build.remove_caches(layout)
    print_message(f"The cluster is ready: export KUBECONFIG={layout.kubeconfig} PATH={layout.bin}:$PATH")


def _prepare_host(layout: Layout, node_count: int | None, version: str, *, has_egress: bool) -> None:
    """Set up the network, directories, cgroups, certificates and configuration files."""
    network.ensure_bridge(layout)
    network.remove_drop_rules()
    network.allow_pod_traffic()
    for directory in (layout.run / "tmp", layout.run / "s3", layout.node_store, layout.log):
        directory.mkdir(parents=True, exist_ok=True)
    layout.version_file.write_text(version)
    machine.save_state(layout)
    machine.apply_sysctls()
    if node_count is not None:
        nodes.set_count(layout, node_count)
    cgroups.create(layout.nodes())
    pki.ensure(layout)
    network.configure_egress(layout, is_enabled=has_egress)
    configs.write(layout, binaries.is_containerd_v1(layout), has_egress=has_egress)


def _start_components(layout: Layout, selected: list[components.Component]) -> None:
    """Start the selected components that are stopped or outdated, and wait until all of them are ready."""
    is_new_cluster = not (layout.run / "etcd").exists()
    started = [component.name for component in selected if _ensure_running(layout, component, is_new_cluster)]
    for component in selected:
        components.wait_ready(layout, component)
    if started:
        print_message(f"Components started: {', '.join(started)}")


def _ensure_running(layout: Layout, component: components.Component, is_new_cluster: bool) -> bool:
    for dependency in component.needs:
        components.wait_ready(layout, components.get_by_name(layout, dependency))
    if not components.start(layout, component):
        return False
    if component.name == "containerd":
        components.wait_ready(layout, component)
        if is_new_cluster and images.remove_containers(layout):
            components.stop(layout, component)  # Its cache still contains the previous cluster's containers.
            components.start(layout, component)
            components.wait_ready(layout, component)
        images.ensure_pause(layout)
    for node in layout.nodes()[1:]:
        if component.name == components.list_for_node(node)[0].name:
            components.wait_ready(layout, component)
            images.ensure_pause(layout, node)
    return True


def _prepare_for_pods(layout: Layout) -> None:
    """Create the DNS Service, then wait for DNS and the default service account, which pods need."""
    manifest = layout.config / "dns.yaml"
    applied = subprocess.run(
        [*layout.kubectl, "apply", "--server-side", "--force-conflicts", "-f", str(manifest)],
        capture_output=True,
        text=True,
    )
    if applied.returncode != 0:
        raise Failure(f"Cannot apply {manifest}: {applied.stderr.strip()}. Run `up` again.")
    with progress("Waiting for the default service account and cluster DNS") as step:
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        components.wait(layout, "controller-manager", lambda: probes.api(layout, account)[0], step)
        components.wait(layout, "proxy", lambda: probes.service_dns(layout), step)


def down(layout: Layout, purge: bool) -> None:
    """Remove the cluster and undo its changes to the host. Keep cached binaries and, unless `purge` is set, images."""
    owner = network.find_owner()
    if owner is not None and owner != layout.run:
        print_message(f"The cluster on this host belongs to {owner} and was not changed.")
    else:
        for node in layout.nodes()[1:]:
            nodes.stop(layout, node)
        for component in reversed(components.COMPONENTS):
            with progress(f"Stopping {component.name}") as step:
                components.stop(layout, component)
                if component.name == "kubelet":  # Pods cannot restart now, and containerd still sees them exit.
                    step.tick("killing pods")
                    cgroups.kill([cgroups.pods_cgroup(FIRST_NODE), cgroups.BUILDKIT])
        cgroups.kill([cgroups.GROUP])
        mounts.unmount_below(layout.cache)
        network.delete_interfaces()
        network.remove_chains()
        network.remove_drop_rules()
        cgroups.remove()
        machine.restore_state(layout)
    _delete(layout.run)
    if purge:
        _delete(layout.node_store)
    kept = "Binaries" if purge else "Binaries and images"
    print_message(f"The cluster was removed. {kept} remain cached in {layout.cache}.")


def _delete(directory: Path) -> None:
    """Delete a directory. Raise Failure if it contains a mount, so that mounted data is never deleted."""
    mounted = mounts.list_mounts(directory)
    if mounted:
        raise Failure(f"Cannot delete {directory} because {mounted[0]} is mounted. Unmount it and run `down` again.")
    if directory.exists():
        shutil.rmtree(directory)


def print_status(layout: Layout) -> bool:
    """Print the state of each component and return whether all are ready."""
    owner = network.find_owner()
    if owner is None:
        print("There is no local cluster. Create one with `python3 tools/localcluster up`.")
        return False
    if owner != layout.run:
        print(f"The cluster on this host belongs to {owner}.")
        return False
    healthy = True
    for component in components.list_all(layout):
        record = components.find_process(layout, component)
        reason = component.probe(layout) if record else "is not running"
        healthy = healthy and not reason
        process = f"process {record.pid}" if record else "-"
        print(f"{component.name:<20} {process:<16} {reason or 'ready'}")
        if reason:
            print(f"{'':<20} log: {component.log_file(layout)}")
    print(f"kubeconfig  {layout.kubeconfig}\nbinaries    {layout.bin}")
    print(f"S3          http://{BRIDGE_IP}:{S3_PORT}/{S3_BUCKET}  key {S3_ACCESS_KEY}  secret {S3_SECRET_KEY}")
    for node in layout.nodes():
        reason, body = probes.api(layout, f"/api/v1/pods?fieldSelector=spec.nodeName%3D{node.name}&limit=500")
        if not reason:
            print(f"pods        {len(json.loads(body)['items'])} on {node.name}")
    if not healthy:
        print("Run `python3 tools/localcluster up` to start the stopped components.")
    return healthy


def start_component(layout: Layout, name: str) -> None:
    """Start a component or an additional node and wait until it is ready."""
    _require_cluster(layout)
    node = nodes.find_by_name(layout, name)
    for component in components.list_for_node(node) if node is not None else [components.get_by_name(layout, name)]:
        if components.start(layout, component):
            components.wait_ready(layout, component)
    print_message(f"{name} is ready")


def stop_component(layout: Layout, name: str) -> None:
    """Stop a component and keep its data. Stopping an additional node simulates a power failure."""
    _require_cluster(layout)
    node = nodes.find_by_name(layout, name)
    stopped = (
        nodes.stop(layout, node) if node is not None else components.stop(layout, components.get_by_name(layout, name))
    )
    print_message(f"{name} is stopped" if stopped else f"{name} was not running")


def _require_cluster(layout: Layout) -> None:
    network.reject_other_cluster(layout)
    if network.find_owner() is None:
        raise Failure("There is no local cluster. Create one with `python3 tools/localcluster up`.")
