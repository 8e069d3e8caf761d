"""The `selftest` subcommand, which checks training and recovery with a small job."""

import secrets
import shutil
import tempfile
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table
from rich.text import Text

from ciuic.protocol.accelerators import VENDORS
from ciuic_api.names import default_run
from ciuic_api.schema import without_nulls
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import apply_class, pin_class
from ciuic_cli.common.console import out, print_hint, print_line, print_warning
from ciuic_cli.selftest.checks import CheckResult, Result, SelfTest
from ciuic_cli.selftest.job import build_job
from deepseekjob.cluster import kube
from deepseekjob.cluster.liveness import warn_unless_operator_runs
from deepseekjob.cluster.machine import ROOT_ENV, require_linux
from deepseekjob.errors import ApiRejectedError, ClientError
from deepseekjob.manifests.rejections import explain_rejection
from deepseekjob.manifests.validation import parse_submission, read_file

from .options import ClusterOptions, format_options

STYLES = {CheckResult.PASS: "green", CheckResult.WARN: "yellow", CheckResult.FAIL: "bold red", CheckResult.SKIP: "dim"}
REPORT_FILE = Path("deepseekjob-report.txt")
DEADLINE_TIMEOUTS = 4
"""The test job ends by itself after this multiple of --timeout."""


def run_selftest(
    *,
    file: Annotated[
        Path | None, typer.Option("--from", "-f", help="Job file to copy pod, network and storage settings from.")
    ] = None,
    class_name: Annotated[
        str | None, typer.Option("--class", help="Job class to test (default: from the file, or the namespace's).")
    ] = None,
    checkpoint_path: Annotated[str | None, typer.Option(help="s3:// or pvc:// URL (default: from the file).")] = None,
    secret: Annotated[str | None, typer.Option(help="Name of the Secret with the S3 keys.")] = None,
    endpoint: Annotated[str | None, typer.Option(help="URL of an S3-compatible store.")] = None,
    nodes: Annotated[
        int | None, typer.Option(min=1, help="Number of pods (default: 2, or 1 if only one fits).")
    ] = None,
    ranks_per_node: Annotated[
        int | None, typer.Option(min=1, help="GPUs per pod (default: from the file, or 1).")
    ] = None,
    accelerator: Annotated[Accelerator | None, typer.Option(help="Vendor (default: from the file, or nvidia).")] = None,
    image: Annotated[str | None, typer.Option(help="Trainer image (default: from the file or the chart).")] = None,
    timeout: Annotated[int, typer.Option(min=1, help="Seconds to wait for each stage.")] = 900,
    keep: Annotated[bool, typer.Option("--keep", help="Do not delete the job afterward.")] = False,
    cluster_options: ClusterOptions,
) -> None:
    """Test the network, training and recovery with a small job.

    Exits with code 1 if a check fails.
    """
    if cluster_options.local:
        if any((file, class_name, checkpoint_path, secret, endpoint, nodes, image)):
            raise ClientError(
                "the test of this machine takes only --ranks-per-node, --accelerator, --timeout and --keep"
            )
        _test_machine(accelerator, ranks_per_node or 1, timeout, keep=keep)
        return
    template = _read_template(file) if file is not None else {}
    namespace = cluster_options.namespace or template.get("metadata", {}).get("namespace")
    cluster = replace(cluster_options, namespace=namespace).connect()
    name = f"selftest-{secrets.token_hex(3)}"
    overrides = {"nodes": nodes, "ranksPerNode": ranks_per_node, "accelerator": accelerator, "image": image}
    store = {"path": checkpoint_path, "secretName": secret, "s3": {"endpoint": endpoint}}
    template.setdefault("spec", {})
    if class_name is not None:
        template["spec"]["className"] = class_name
    effective = apply_class(pin_class(template, cluster.find_class(template["spec"].get("className"))))["spec"]
    # The test itself needs to know these two. The operator adds the other settings of the class.
    if checkpoint_path is None and "checkpoint" in effective:
        template["spec"]["checkpoint"] = effective["checkpoint"]
    if effective.get("accelerator") == Accelerator.CPU:
        template["spec"]["accelerator"] = effective["accelerator"]
    if nodes is None:
        overrides["nodes"] = _choose_pod_count(cluster, effective | without_nulls(overrides))
    job = build_job(name, template, {**overrides, "checkpoint": store}, DEADLINE_TIMEOUTS * timeout)
    try:
        cluster.apply(job)
    except ApiRejectedError as error:
        raise ClientError(explain_rejection(error, job)) from error
    try:
        warn_unless_operator_runs(cluster)
        print_hint(f"Created job {name} in namespace {cluster.namespace}. The test takes a few minutes.")
        results = _run_checks(SelfTest(cluster, job, timeout, lambda message: print_hint(f"  {message}")))
        _print_report(job, results)
    finally:
        _clean_up(cluster, job, keep)
    if results["preflight"].outcome is CheckResult.FAIL:
        print_hint("To change the test job, use --image, --nodes, --accelerator or --from.")
    _check_results(results, keep=keep)


def _test_machine(accelerator: Accelerator | None, ranks: int, timeout_seconds: int, *, keep: bool) -> None:
    require_linux()
    from ciuic_cli.local.selftest import LocalSelfTest  # Importing the planner would slow down other commands.

    root = Path(tempfile.mkdtemp(prefix="deepseekjob-selftest-"))
    print_hint("The test takes about two minutes.")
    try:
        with closing(LocalSelfTest(root, accelerator, ranks, timeout_seconds)) as test:
            results = _run_checks(test)
    finally:
        if keep:
            print_hint(f"To read the log:  {ROOT_ENV}={root} deepseekjob logs selftest")
        else:
            shutil.rmtree(root, ignore_errors=True)
    report = test.format_report(results)
    print_line(f"\n{report}")
    REPORT_FILE.write_text(report)
    print_hint(f"Wrote {REPORT_FILE}. If you have a GPU, please send it to us in a GPU report issue.")
    _check_results(results, keep=keep)


def _run_checks(test: SelfTest) -> dict[str, Result]:
    results = {}
    for check, result in test.run():
        results[check] = result
        print_hint(f"{check}: {result.outcome}")
    return results


def _check_results(results: dict[str, Result], *, keep: bool) -> None:
    if any(result.outcome is CheckResult.FAIL for result in results.values()):
        if keep:
            raise ClientError("the self-test failed")
        raise ClientError("the self-test failed; to inspect its job and logs, run it with --keep")


def _choose_pod_count(cluster: kube.Cluster, spec: kube.Json) -> int:
    """Return 2, unless one pod takes all accelerators of the cluster, so that a second one would wait forever."""
    vendor = VENDORS.get(spec.get("accelerator", Accelerator.NVIDIA))
    try:
        nodes = cluster.list_objects("/api/v1/nodes")
    except ApiRejectedError:
        return 2
    amounts = [node["status"].get("allocatable", {}).get(vendor and vendor.resource, "0") for node in nodes]
    if [amount for amount in amounts if amount != "0"] != [str(spec.get("ranksPerNode", 1))]:
        return 2
    print_hint("The cluster has accelerators for only one pod, so the network is not tested.")
    return 1


def _read_template(file: Path) -> kube.Json:
    submission = parse_submission(read_file(file), str(file))
    if len(submission.jobs) > 1:
        raise ClientError(f"{file} contains {len(submission.jobs)} jobs; pass a file with one job")
    for warning in submission.warnings:
        print_warning(warning)
    if submission.companions:
        print_warning(f"the Secrets and ConfigMaps in {file} are not applied; they must already exist")
    return submission.jobs[0]


def _print_report(job: kube.Json, results: dict[str, Result]) -> None:
    table = Table("CHECK", "RESULT", "DETAILS", box=None, pad_edge=False)
    for check, result in results.items():
        table.add_row(check, Text(result.outcome, style=STYLES[result.outcome]), Text(result.detail))
    out.print(table)
    counts = Counter(result.outcome for result in results.values())
    out.print(
        f"\n{counts[CheckResult.PASS]} passed, {counts[CheckResult.WARN]} with warnings, {counts[CheckResult.FAIL]}"
        f" failed, {counts[CheckResult.SKIP]} skipped."
    )
    if job["spec"].get("accelerator") == Accelerator.CPU:
        out.print("This test ran on CPUs. GPUs, NCCL and RDMA were not tested.")


def _clean_up(cluster: kube.Cluster, job: kube.Json, keep: bool) -> None:
    name = job["metadata"]["name"]
    path = job["spec"]["checkpoint"]["path"].rstrip("/")
    print_hint(f"You can delete the test's checkpoints in {path}/{default_run(cluster.namespace, name)}/.")
    if not keep:
        try:
            cluster.delete_job(name)
        except ClientError as error:
            print_warning(f"cannot delete job {name}: {error}")
        else:
            return
    print_hint(f"To delete the job and release its nodes:  kubectl delete deepseekjob {name}{format_options(cluster)}")
