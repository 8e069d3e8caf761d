"""Run the demo: install the operator, start a training job, kill one rank and show the recovery.

By default, pods run as processes, so the demo behaves the same for every user and changes no setting of the host.
PODS=1 starts the local cluster, and CONTEXT names an existing one. This module needs no third-party packages, so it can
check the host before anything is installed.
"""

import contextlib
import json
import os
import string
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from tools import host
from tools.demo_clusters import LOCALCLUSTER, Cluster, LocalCluster, NamedCluster, run
from tools.localcluster import background, binaries
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, report
from tools.python_environment import ensure_cpu_environment, ensure_environment, run_module_in

ROOT = Path(__file__).parent.parent
NAMESPACE = "deepseekjob-demo"
SYSTEM_NAMESPACE = "deepseekjob-system"
JOB = "tiny"
PULL_SECRET = "deepseekjob-demo-pull"
STORE_IMAGE = f"ghcr.io/versity/versitygw:v{binaries.VERSITYGW.version}"
DEMO_LABEL = "ciuic.io/demo=true"
"""Marks a Helm release that the demo may upgrade and uninstall."""
KILL_AT_STEP = 45
TIMEOUT_SECONDS = 1800.0
"""This includes the time for a remote node to pull the trainer image."""
KILL_RANK_SCRIPT = f"""
import os, pathlib, signal, time
from ciuic.ipc.progress import ProgressReader
rank = None
while rank is None or rank.step < {KILL_AT_STEP}:
    time.sleep(0.01)
    for record in pathlib.Path('/tmp/ciuic').glob('attempt-*/progress-00001'):
        found = ProgressReader(record).read()
        rank = max((one for one in (rank, found) if one), key=lambda one: (one.attempt, one.step), default=None)
os.kill(rank.pid, signal.SIGKILL)
"""
"""This script runs inside the pod, because the job's status may not report the step until training is nearly done."""


def print_heading(text: str) -> None:
    print(f"\n\033[1m{text}\033[0m", flush=True)


def is_demo_installed(cluster: Cluster) -> bool:
    return bool(cluster.helm("list", "-n", SYSTEM_NAMESPACE, "--selector", DEMO_LABEL, "--short", quiet=True).strip())


def check_installation(cluster: Cluster) -> None:
    """Raise Failure if the demo would replace an operator that it did not install."""
    selector = ("-l", "app.kubernetes.io/name=deepseekjob")
    operators = cluster.kubectl("get", "deployments", "--all-namespaces", *selector, "-o", "name", quiet=True)
    if operators.strip() and not is_demo_installed(cluster):
        raise Failure(
            f"The context {cluster.context} already has a DeepSeekJob operator, and the demo would replace it."
            " Run `kubectl deepseek selftest` to try that installation."
        )


def list_pull_secrets() -> list[dict[str, str]]:
    credentials = os.environ.get("PULL_CREDENTIALS")
    if credentials and not Path(credentials).is_file():
        raise Failure(
            f"PULL_CREDENTIALS is {credentials!r}, which is not a file. Give the path of a Docker config.json."
        )
    return [{"name": PULL_SECRET}] if credentials else []


def create_namespace(cluster: Cluster, namespace: str) -> None:
    """Create a namespace, with a pull secret if PULL_CREDENTIALS names a Docker config.json."""
    commands = [["namespace", namespace]]
    if credentials := os.environ.get("PULL_CREDENTIALS"):
        source = f"--from-file=.dockerconfigjson={credentials}"
        commands.append(["secret", "generic", PULL_SECRET, "--type=kubernetes.io/dockerconfigjson", source])
    for command in commands:
        manifest = cluster.kubectl("-n", namespace, "create", *command, "--dry-run=client", "-o", "json", quiet=True)
        cluster.kubectl("apply", "--server-side", "-f", "-", stdin=manifest, quiet=True)


def install_plugin() -> Path:
    """Install `kubectl deepseek` into the cache and return its path. It runs the code in this checkout."""
    scripts = ensure_environment("cli", with_project=True) / "bin"
    directory = Layout.from_environment().bin
    directory.mkdir(parents=True, exist_ok=True)
    for name in ("kubectl-deepseek", "kubectl_complete-deepseek"):
        (directory / name).unlink(missing_ok=True)
        (directory / name).symlink_to(scripts / name)
    return directory / "kubectl-deepseek"


def install_chart(cluster: Cluster, cluster_values: list[str]) -> None:
    """Install or upgrade the chart and wait for the operator to be ready."""
    print_heading(f"Installing the chart into namespace {SYSTEM_NAMESPACE}")
    chart = str(ROOT / "charts" / "deepseekjob")
    values = ["--reset-values", "--set", ",".join(cluster_values)]
    values += ["--set", "resources.requests.cpu=100m"]  # The demo must fit on two cores.
    values += ["--set-json", f"imagePullSecrets={json.dumps(list_pull_secrets())}"]
    namespace = ("-n", SYSTEM_NAMESPACE)
    create_namespace(cluster, SYSTEM_NAMESPACE)
    for pending in json.loads(cluster.helm("list", *namespace, "--pending", "-o", "json", quiet=True)):
        # Helm cannot upgrade a release that an interrupted demo left pending. Jobs and their pods are not affected.
        cluster.helm("uninstall", pending["name"], *namespace, "--wait")
    cluster.helm("upgrade", "--install", "deepseekjob", chart, *namespace, "--labels", DEMO_LABEL, *values, quiet=True)
    cluster.kubectl("-n", SYSTEM_NAMESPACE, "rollout", "status", "deployment/deepseekjob", "--timeout=180s")


def start_store(cluster: Cluster) -> str:
    """Start a disposable S3 server in the demo's namespace, and return its endpoint."""
    template = string.Template((ROOT / "tools" / "demo_store.yaml").read_text())
    image = os.environ.get("STORE_IMAGE") or STORE_IMAGE
    manifest = template.safe_substitute(IMAGE=image, PULL_SECRETS=json.dumps(list_pull_secrets()))
    cluster.kubectl("-n", NAMESPACE, "apply", "-f", "-", stdin=manifest)
    cluster.wait_for_pod(NAMESPACE, "pod/store", "STORE_IMAGE")
    return f"http://store.{NAMESPACE}.svc:7070"


def submit_job(cluster: Cluster) -> None:
    """Submit the example job to an empty namespace, and make its store the namespace's default."""
    print_heading(f"Submitting deploy/examples/tiny.yaml to namespace {NAMESPACE}")
    cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found", quiet=True)
    create_namespace(cluster, NAMESPACE)
    examples = ROOT / "deploy" / "examples"
    cluster.kubectl("-n", NAMESPACE, "apply", "-f", str(examples / "tiny-secret.yaml"))
    read = ("create", "--dry-run=client", "-o", "json", "-f", str(examples / "tiny.yaml"))
    job = json.loads(cluster.kubectl("-n", NAMESPACE, *read, quiet=True))
    spec = job["spec"]
    # Checkpoints outlive the job. Use a new run name, or a repeated demo would already be complete.
    spec["checkpoint"]["run"] = f"demo/{int(time.time())}"
    spec["checkpoint"]["s3"]["endpoint"] = cluster.store_endpoint or start_store(cluster)
    if pull_secrets := list_pull_secrets():
        spec["podTemplate"] = {"spec": {"imagePullSecrets": pull_secrets}}
    store = {field: spec["checkpoint"][field] for field in ("path", "secretName", "s3")}
    job_class = {"apiVersion": job["apiVersion"], "kind": "DeepSeekJobClass", "metadata": {"name": NAMESPACE}}
    job_class["spec"] = {"defaultFor": [NAMESPACE], "checkpoint": store}
    cluster.kubectl("apply", "-f", "-", stdin=json.dumps(job_class))
    cluster.kubectl("-n", NAMESPACE, "apply", "-f", "-", stdin=json.dumps(job))


def get_job_status(cluster: Cluster) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.kubectl("-n", NAMESPACE, "get", "dsj", JOB, "-o", "json", quiet=True))
    return dict(found.get("status") or {})


def announce_kill() -> None:
    if not sys.stdout.isatty():  # On a terminal, this line would corrupt the live status view.
        print(f"{time.strftime('%H:%M:%S')}  The demo has killed rank 1.", flush=True)


def kill_rank(cluster: Cluster, finished: threading.Event) -> None:
    """Send SIGKILL to rank 1 when it reaches `KILL_AT_STEP`."""
    while not finished.wait(1.0):
        if int(get_job_status(cluster).get("attempt") or 0) > 0:
            pod = cluster.kubectl(
                "-n", NAMESPACE, "get", "pods", "-l", "ciuic.io/slot=1", "-o", "name", quiet=True
            ).split()
            cluster.kubectl("-n", NAMESPACE, "exec", pod[-1], "--", "python", "-c", KILL_RANK_SCRIPT, quiet=True)
            announce_kill()
            return


def watch_job(cluster: Cluster, plugin: Path) -> None:
    """Show the job's status until it finishes, and kill one rank along the way."""
    finished = threading.Event()
    killer = threading.Thread(target=kill_rank, args=(cluster, finished), daemon=True)
    killer.start()
    cli = [str(plugin), "status", JOB, "-n", NAMESPACE, f"--context={cluster.context}", "--watch"]
    try:
        subprocess.run(cli, timeout=TIMEOUT_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise Failure(f"The job did not complete within {TIMEOUT_SECONDS:.0f} s. See the output above.") from None
    finally:
        finished.set()


def print_result(status: dict[str, Any]) -> None:
    """Print how the job ended, from a status with `failureHistory`. Raise Failure if it did not complete."""
    if status.get("state") != "Complete":
        raise Failure(f"The job ended in state {status.get('state')}: {status.get('message')}")
    failure = (status.get("failureHistory") or [{}])[-1]
    print_heading("Summary")
    print(f"  The job trained to step {status['progress']['step']} of {status['progress']['totalSteps']}.")
    print(f"  Training loss: {status['progress']['loss']}. Evaluation loss: {status['progress']['evalLoss']}.")
    print(f"  Failure: {failure.get('cause', 'none')}")
    if restored := failure.get("restored"):
        print(f"  Training resumed from the checkpoint of step {restored['step']}.")
    if (seconds := failure.get("recoveredSeconds")) is not None:
        print(f"  The recovery took {seconds or 'less than 1'} s.")


def print_summary(cluster: Cluster, plugin: Path) -> None:
    """Print the result and commands to try next. Raise Failure if the job did not complete."""
    options = ("-n", NAMESPACE, f"--context={cluster.context}", "--history", "-o", "json")
    history = json.loads(run(str(plugin), "status", JOB, *options, quiet=True))
    print_result(get_job_status(cluster) | history)
    print_heading("Next steps")
    print("  # Run this first, so that kubectl finds the cluster and the plugin:")
    for command in cluster.list_shell_commands():
        print(f"  {command}")
    print("  # Then switch to the demo's namespace. It has the default store that `kubectl deepseek run` needs:")
    print(f"  kubectl config set-context --current --namespace {NAMESPACE}")
    print(f"  kubectl deepseek dashboard {JOB}  # Shows the curves and the recovery in a browser")
    print("  kubectl get dsj -o wide")
    print(f"  kubectl describe dsj {JOB}")
    print(f"  kubectl logs -l ciuic.io/job={JOB} --tail=20")
    print(f"  kubectl deepseek status {JOB} --history")
    if isinstance(cluster, LocalCluster):
        print("  make demo-down  # Removes the cluster and everything in it")
    else:
        print(f"  make demo-down CONTEXT={cluster.context}  # Removes the job and the operator")
    print("\nTo run your own code, protect a script and diagnose a hang, continue with docs/quick-start.md.")


def offer_dashboard(cluster: Cluster, plugin: Path) -> None:
    """Ask a user at a terminal whether to open the dashboard, and run it until they press Ctrl+C."""
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        return
    with contextlib.suppress(KeyboardInterrupt, EOFError):
        if input("\nOpen the dashboard now? [Y/n] ").strip().lower() in ("", "y", "yes"):
            subprocess.run(
                [str(plugin), "dashboard", JOB, "-n", NAMESPACE, f"--context={cluster.context}"], check=False
            )


def remove_demo(cluster: Cluster) -> None:
    """Remove the local cluster, or only the job and the operator from a user's cluster."""
    if isinstance(cluster, LocalCluster):
        if Layout.from_environment().run.exists():
            run(*LOCALCLUSTER, "down")
        else:
            print("There is no local cluster to remove. The demo leaves one running only with PODS=1.")
        return
    cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")
    if cluster.kubectl("get", "crd", "deepseekjobclasses.ciuic.io", "--ignore-not-found", quiet=True):
        cluster.kubectl("delete", "deepseekjobclass", NAMESPACE, "--ignore-not-found")
    if is_demo_installed(cluster):
        cluster.helm("uninstall", "deepseekjob", "-n", SYSTEM_NAMESPACE)
        cluster.kubectl("delete", "secret", PULL_SECRET, "-n", SYSTEM_NAMESPACE, "--ignore-not-found")


def run_demo(cluster: Cluster) -> None:
    list_pull_secrets()  # A wrong path must not be found only after the builds.
    cluster.check()
    if isinstance(cluster, NamedCluster):
        check_installation(cluster)
        install_plugin()  # This can fail on an older Mac, which must not happen after the builds.
    print_heading(f"Preparing the cluster {cluster.context} and building the images (slow on the first run only)")
    with background.prefetch(install_plugin):
        values = cluster.prepare()
    print_heading("Installing the kubectl plugin")
    plugin = install_plugin()
    install_chart(cluster, values)
    submit_job(cluster)
    print_heading(f"Watching the job. Killing rank 1 after step {KILL_AT_STEP} to show recovery")
    watch_job(cluster, plugin)
    print_summary(cluster, plugin)
    offer_dashboard(cluster, plugin)


def wants_pods() -> bool:
    """Return whether the user has asked for real pods. Raise Failure if PODS has an unknown or conflicting value."""
    pods = os.environ.get("PODS", "")
    has_context = bool(os.environ.get("CONTEXT"))
    if pods not in ("", "0", "1"):
        raise Failure(f"PODS is {pods!r}. Set PODS=1 for real pods, or leave it out to run pods as processes.")
    if pods == "0" and has_context:
        raise Failure("PODS=0 is set, but CONTEXT names a cluster with real pods. Remove one of them.")
    return pods == "1" or has_context


def start_process_demo() -> None:
    """Install what `tools.process_demo` needs, and replace this process with it."""
    if not host.has_prebuilt_programs():
        raise Failure("Without a cluster, the demo needs x86-64 Linux. Name a cluster: `make demo CONTEXT=NAME`.")
    print_heading("Downloading Kubernetes, an S3 server and PyTorch (on the first run only)")
    prefix = ensure_cpu_environment("demo")
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):  # From here on, all connections are local.
            del os.environ[name]
    run_module_in(prefix, "tools.process_demo")


def main() -> None:
    try:
        context = os.environ.get("CONTEXT")
        cluster = NamedCluster(context) if context else LocalCluster()
        if sys.argv[1:] == ["down"]:
            remove_demo(cluster)
        elif os.environ.get("REGISTRY") and not context:
            raise Failure("REGISTRY is set, but only a named cluster uses one. Name your cluster with CONTEXT=NAME.")
        elif wants_pods():
            run_demo(cluster)
        else:
            start_process_demo()
    except Failure as error:
        report(error)
        sys.exit(1)


if __name__ == "__main__":
    main()
