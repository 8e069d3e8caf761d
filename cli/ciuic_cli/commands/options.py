"""The arguments and options that several subcommands share.

Options that always appear together form a group, such as `ClusterOptions`. A command takes a group as one keyword-only
parameter. Every subcommand imports this module, so it imports the store and the client only where they are used.
"""

import functools
import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Annotated

import typer

from ciuic_cli.common.console import is_local, print_error, print_hint
from ciuic_cli.common.output import OutputFormat
from deepseekjob.cluster import kube
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.machine import Machine, find_root
from deepseekjob.errors import ClientError

from .global_options import Context, Kubeconfig, Namespace

if TYPE_CHECKING:
    from deepseekjob import Client, Job

JobName = Annotated[str, typer.Argument(help="Name of the job.")]
JobNames = Annotated[list[str] | None, typer.Argument(metavar="[NAME]...", help="Names of the jobs.")]
Selector = Annotated[str, typer.Option("--selector", "-l", help="Select the jobs by label, such as sweep=lr.")]
AllNamespaces = Annotated[bool, typer.Option("--all-namespaces", "-A", help="Include the jobs of all namespaces.")]
Output = Annotated[OutputFormat, typer.Option("--output", "-o", help="Output format.")]
DryRunOutput = Annotated[
    OutputFormat, typer.Option("--output", "-o", help="With --dry-run, print the job as yaml or json.")
]
Detach = Annotated[bool, typer.Option("--detach", "-d", help="Print the job's name instead of following it.")]
StorePath = Annotated[
    str | None,
    typer.Option(
        "--store", help="s3://BUCKET/PREFIX or pvc://CLAIM/PREFIX (default: the job's or the namespace's store)."
    ),
]
StoreSecret = Annotated[
    str | None, typer.Option("--store-secret", help="Secret with the keys for the bucket in --store.")
]
RunName = Annotated[
    str | None, typer.Option("--run", help="Another run in the store, or the checkpoint.run of a deleted job.")
]
StoreEndpoint = Annotated[str | None, typer.Option("--store-endpoint", help="S3 endpoint of the bucket in --store.")]


@dataclass(frozen=True, kw_only=True)
class ClusterOptions:
    """The options that select a cluster and a namespace."""

    namespace: Namespace = None
    context: Context = None
    kubeconfig: Kubeconfig = None
    local: Annotated[bool, typer.Option("--local", help="Use this machine instead of a cluster.")] = False

    def __post_init__(self) -> None:
        is_local.set(self.local)
        if self.local and (self.namespace or self.context or self.kubeconfig):
            raise ClientError("--local uses no cluster; remove --namespace, --context and --kubeconfig")

    def connect(self) -> Cluster:
        if self.local:
            return Machine(find_root())
        return kube.connect(self.kubeconfig, self.context, self.namespace)

    def create_client(self) -> "Client":
        from deepseekjob import Client

        return Client(self.namespace, context=self.context, kubeconfig=self.kubeconfig, local=self.local)


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """The options that find a run in a store without the help of its job."""

    run: RunName = None
    store_path: StorePath = None
    store_secret: StoreSecret = None
    store_endpoint: StoreEndpoint = None

    def build_settings(self) -> Json:
        from deepseekjob.cluster.store import build_store_settings

        return build_store_settings(
            self.store_path, self.store_secret, self.store_endpoint, self.run, is_local=is_local.get()
        )

    def locate(self, cluster: Cluster, name: str) -> RunLocation:
        from deepseekjob.cluster.store import locate_run

        if "/" in name:
            raise ClientError(f"{name} is a path, but this command takes a name; `kubectl deepseek list` shows them")
        return locate_run(cluster, name, self.build_settings())


def expand_option_groups(command: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command, so that Typer sees the fields of its ClusterOptions and RunOptions parameters as separate
    options."""
    groups = {}
    parameters = list[inspect.Parameter]()
    for name, parameter in inspect.signature(command).parameters.items():
        if parameter.annotation in (ClusterOptions, RunOptions):
            groups[name] = parameter.annotation
            parameters += inspect.signature(parameter.annotation).parameters.values()
        else:
            parameters.append(parameter)

    @functools.wraps(command)
    def call(**arguments: object) -> None:
        for name, group in groups.items():
            arguments[name] = group(**{field.name: arguments.pop(field.name) for field in fields(group)})
        command(**arguments)

    call.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return call


def select_jobs(client: "Client", names: Sequence[str] | None, selector: str) -> list["Job"]:
    """Return the jobs that the arguments or --selector name. Raises ClientError if that gives none."""
    if names and selector:
        raise ClientError("job names cannot be combined with --selector; remove one of them")
    if names:
        return [client.get_job(name) for name in dict.fromkeys(names)]
    if not selector:
        raise ClientError("no job is named; pass one or more names, or --selector LABEL=VALUE")
    if jobs := client.list_jobs(selector):
        return jobs
    raise ClientError(
        f"no job in {describe_scope(client.cluster, False)} matches {selector};"
        " `kubectl deepseek list -o yaml` shows the labels"
    )


def apply_to_jobs(jobs: Sequence["Job"], action: Callable[["Job"], object]) -> list["Job"]:
    """Call `action` with each job, and return those for which it has succeeded.

    An error is printed, and does not affect the other jobs. The error of a single job is raised instead.
    """
    succeeded = []
    for job in jobs:
        try:
            action(job)
        except ClientError as error:
            if len(jobs) == 1:
                raise
            print_error(str(error))
        else:
            succeeded.append(job)
    return succeeded


def describe_scope(cluster: Cluster, all_namespaces: bool) -> str:
    if isinstance(cluster, Machine):
        return str(cluster.root)
    return "any namespace" if all_namespaces else f"namespace {cluster.namespace}"


def format_options(cluster: Cluster) -> str:
    """Return the options that make a suggested command use the same cluster and namespace."""
    return f" -n {cluster.namespace}{cluster.options}"


def print_watch_hint(cluster: Cluster, name: str) -> None:
    print_hint(f"To watch the job:  kubectl deepseek status {name}{format_options(cluster)} --watch")
