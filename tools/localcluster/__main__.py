"""Run a local Kubernetes cluster for the demo and the tests. Most commands require root."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[2])  # Make `tools.localcluster` importable as a package.

from tools.localcluster import builds, cluster, images, locking, nodes, preflight  # noqa: E402
from tools.localcluster.layout import Layout  # noqa: E402
from tools.localcluster.output import Failure, report  # noqa: E402


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    parser = argparse.ArgumentParser(prog="localcluster", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    up = commands.add_parser("up", help="create or repair the cluster (safe to repeat)")
    up.add_argument(
        "--nodes", type=int, metavar="N", help="number of nodes (default: unchanged, or 1 for a new cluster)"
    )
    up.add_argument(
        "--build-images",
        nargs="?",
        const="trainer",
        choices=("trainer", "cpu-trainer"),
        help="also build the project's images, with this trainer image",
    )
    up.add_argument("--egress", action="store_true", help="give pods the host's DNS and outgoing connections")
    commands.add_parser("check", help="check that this host can run the cluster, without changing anything")
    down = commands.add_parser("down", help="remove the cluster but keep cached binaries and images")
    down.add_argument("--purge", action="store_true", help="delete cached images too")
    commands.add_parser("status", help="show each component's state; exit with code 1 unless all are ready")
    commands.add_parser("env", help='print shell exports: eval "$(python3 tools/localcluster env)"')
    for name, text in (("start", "start one component"), ("stop", "stop one component and keep its data")):
        commands.add_parser(name, help=text).add_argument(
            "component", help="a name shown by `status`, or a node such as node2"
        )
    build = commands.add_parser("build-image", help="build an image into the node's store")
    build.add_argument("name", help=f"{' or '.join(builds.IMAGES)}, or any image name together with --file")
    build.add_argument("--file", type=Path, help="the Dockerfile")
    build.add_argument("--context", type=Path, help="the build context (default: the Dockerfile's directory)")
    build.add_argument("--build-arg", action="append", default=[], metavar="NAME=VALUE")
    build.add_argument("--node", help="also copy the image to this node, such as node2")
    return parser


def build_image(layout: Layout, arguments: argparse.Namespace) -> None:
    """Build a project image by its short name, or any other image from the Dockerfile in --file."""
    with locking.exclusive(layout):
        for name in ("containerd", "buildkitd"):
            cluster.start_component(layout, name)
    extra = {}
    for assignment in arguments.build_arg:
        key, equals, value = assignment.partition("=")
        if not equals:
            raise Failure(f"--build-arg {assignment!r} has no value. Use NAME=VALUE.")
        extra[key] = value
    with locking.exclusive(layout, "build-lock"):
        if arguments.file is not None:
            dockerfile = arguments.file.resolve()
            context = (arguments.context or dockerfile.parent).resolve()
            builds.build(layout, arguments.name, dockerfile, context, extra)
        elif arguments.name in builds.IMAGES:
            builds.build_project_image(layout, arguments.name, extra)
        else:
            raise Failure(f"Unknown image {arguments.name!r}. Use {' or '.join(builds.IMAGES)}, or pass --file.")
        if arguments.name == "agent":
            builds.distribute_agent_image(layout)
        if arguments.node is not None:
            _copy_image(layout, arguments.name, arguments.node)


def _copy_image(layout: Layout, name: str, node_name: str) -> None:
    node = nodes.find_by_name(layout, node_name)
    if node is None:
        available = ", ".join(node.name for node in layout.nodes()[1:]) or "none"
        raise Failure(
            f"Cannot copy to node {node_name!r} (additional nodes: {available}). Add nodes with `up --nodes N`."
        )
    project_image = builds.IMAGES.get(name)
    images.copy(layout, builds.qualify_name(project_image.name if project_image is not None else name), node)


def run(layout: Layout, arguments: argparse.Namespace) -> int:
    """Run the selected command and return its exit code."""
    if arguments.command == "env":
        print(f"export KUBECONFIG={shlex.quote(str(layout.kubeconfig))} PATH={shlex.quote(str(layout.bin))}:$PATH")
        return 0
    preflight.require_privileges()
    if arguments.command in ("check", "up"):
        preflight.check_host(layout)
    if arguments.command == "check":
        return 0
    if arguments.command == "status":
        return 0 if cluster.print_status(layout) else 1
    if arguments.command == "build-image":
        build_image(layout, arguments)
        return 0
    with locking.exclusive(layout):
        if arguments.command == "up":
            cluster.up(layout, arguments.nodes, arguments.build_images, has_egress=arguments.egress)
        elif arguments.command == "down":
            cluster.down(layout, arguments.purge)
        elif arguments.command == "start":
            cluster.start_component(layout, arguments.component)
        else:
            cluster.stop_component(layout, arguments.component)
    return 0


def main() -> int:
    """Run the command line and report expected errors without a traceback."""
    arguments = build_parser().parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop running builds on SIGTERM too.
    try:
        return run(Layout.from_environment(), arguments)
    except Failure as failure:
        report(failure)
        return 1
    except BrokenPipeError:  # The reader, such as `head`, closed the pipe.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except KeyboardInterrupt:
        print("Interrupted. Run the same command again to continue.", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main())
