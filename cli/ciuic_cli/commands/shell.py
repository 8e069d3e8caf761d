"""The `exec` subcommand, which runs a shell or a command next to a rank."""

import subprocess
import sys
from typing import Annotated

import typer

from ciuic_api.names import AGENT_PYTHON, CONTAINER
from ciuic_cli.common.console import print_hint
from deepseekjob.cluster.job_summary import find_rank_pod, summarize_job
from deepseekjob.errors import ClientError

from .options import ClusterOptions, JobName, format_options

SHELL_COMMAND = (AGENT_PYTHON, "-m", "ciuic_agent.ranks.shell")


def execute_command(
    name: JobName,
    command: Annotated[
        list[str] | None, typer.Argument(help="The command and its arguments, after -- (default: a shell).")
    ] = None,
    rank: Annotated[int, typer.Option("--rank", "-r", min=0, help="The rank whose pod and variables are used.")] = 0,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Open a shell, or run a command, with the variables and the working directory of a rank.

    What you start never counts as a worker. MASTER_ADDR and MASTER_PORT are not set, so it cannot join the job by
    accident. It shares the pod's memory and GPUs with the ranks. The exit code is that of the command.
    """
    cluster = cluster_options.connect()
    job = cluster.get_job(name)
    pod = find_rank_pod(cluster.list_pods(job), summarize_job(job), rank)
    pod_name = pod["metadata"]["name"]
    if pod["status"]["phase"] != "Running":
        raise ClientError(
            f"the pod of rank {rank} has not started yet; `kubectl deepseek status {name}{format_options(cluster)}`"
            " shows what it waits for"
        )
    has_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    # kubectl already handles raw mode, window sizes and the streaming protocols on every platform.
    arguments = ["kubectl", "exec", pod_name, f"--namespace={cluster.namespace}", f"--container={CONTAINER}", "--stdin"]
    if cluster_options.context:
        arguments.append(f"--context={cluster_options.context}")
    if cluster_options.kubeconfig:
        arguments.append(f"--kubeconfig={cluster_options.kubeconfig}")
    if has_terminal:
        arguments.append("--tty")
    if has_terminal and not command:
        print_hint(f"This shell has the variables of rank {rank} in pod {pod_name}. It is not part of the training.")
    try:
        exit_code = subprocess.call([*arguments, "--", *SHELL_COMMAND, str(rank), *(command or ())])
    except FileNotFoundError as error:
        raise ClientError("kubectl is not on your PATH; install it to run commands in pods") from error
    raise typer.Exit(exit_code if exit_code >= 0 else 128 - exit_code)
