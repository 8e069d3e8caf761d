"""Tests of the chart's monitoring objects. Those with a real Prometheus are run by `make test SUITE=integrations`."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.documentation import TEXTS
from tests.support.fakes.chat_server import chat_server_in_thread
from tests.support.fakes.gpu_driver import install_driver, set_driver_state
from tests.support.processes.live_job import LiveJob
from tests.support.processes.prometheus import call_api, install_prometheus, run_alertmanager, run_prometheus
from tools.gen import CHART
from tools.grafana_dashboard import select_increase
from tools.processes.api_server import binary
from tools.processes.kubelet import Pods
from tools.processes.operator_process import (
    METRICS_SECRET,
    METRICS_TOKEN,
    RELEASE_NAMESPACE,
    OperatorProcess,
    operator_process,
)
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

RUNBOOK = "https://docs.example.com/monitoring/"
SCRIPT = """
import itertools, os, pathlib, time
from ciuic import progress

first = 2 if os.environ["CIUIC_RESUME_FROM"] else 0
progress.restored(first)
for step in itertools.count(first + 1):
    while pathlib.Path(os.environ["HANG_FILE"]).exists():
        time.sleep(0.2)
    time.sleep(0.5)
    progress.step(step, loss=1 / step, tokens_per_second=1000)
    if step == 2 and os.environ["RANK"] == "0":
        directory = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"], "step-2")
        directory.mkdir(parents=True)
        (directory / "weights").write_text("x")
        (directory / ".complete").touch()
"""
EMPTY_WITHOUT_STRAGGLER = {"Straggler"}


def render(**rule_values: Any) -> dict[str, Any]:
    """Render the chart with all monitoring objects, and return its objects by kind."""
    monitoring = {
        "labels": {"release": "prometheus"},
        "podMonitor": {"enabled": True},
        "prometheusRule": {"enabled": True, "runbookUrl": RUNBOOK, **rule_values},
        "grafanaDashboard": {"enabled": True},
    }
    return run_helm({"monitoring": monitoring})


def run_helm(values: dict[str, Any]) -> dict[str, Any]:
    command = [binary("helm"), "template", "deepseekjob", str(CHART), "-n", "system", "-f", "-"]
    result = subprocess.run(
        command, input=json.dumps(values | {"crds": {"install": False}}), capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    return {document["kind"]: document for document in yaml.safe_load_all(result.stdout) if document}


def test_objects_select_the_operator_and_apply_overrides() -> None:
    overrides = {
        "DeepSeekJobNotUsingRdma": {"enabled": False},
        "DeepSeekJobLowEttr": {"for": "1h", "labels": {"severity": "info", "team": "research"}},
    }
    objects = render(alertLabels={"team": "ml"}, overrides=overrides)
    monitor = objects["PodMonitor"]
    pod = objects["Deployment"]["spec"]["template"]
    assert monitor["spec"]["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    ports = [port["name"] for port in pod["spec"]["containers"][0]["ports"]]
    assert monitor["spec"]["podMetricsEndpoints"][0]["port"] in ports
    assert {objects[kind]["metadata"]["labels"]["release"] for kind in ("PodMonitor", "PrometheusRule")} == {
        "prometheus"
    }
    rules = {rule["alert"]: rule for rule in objects["PrometheusRule"]["spec"]["groups"][0]["rules"]}
    assert len(rules) == 8 and "DeepSeekJobNotUsingRdma" not in rules
    assert rules["DeepSeekJobLowEttr"]["for"] == "1h"
    assert rules["DeepSeekJobLowEttr"]["labels"] == {"severity": "info", "team": "research"}
    assert rules["DeepSeekJobOperatorDown"]["labels"] == {"severity": "critical", "team": "ml", "namespace": "system"}
    with pytest.raises(AssertionError, match="unknown alert LowEttr; use one of DeepSeekJobNotProgressing"):
        render(overrides={"LowEttr": {"for": "1h"}})


@pytest.mark.parametrize("value", [True, None, False])
def test_pod_monitor_sends_the_token_if_the_operator_requires_it(value: bool | None) -> None:
    objects = run_helm({"monitoring": {"podMonitor": {"enabled": True}}, "metrics": {"requireToken": value}})
    (endpoint,) = objects["PodMonitor"]["spec"]["podMetricsEndpoints"]
    environment = objects["Deployment"]["spec"]["template"]["spec"]["containers"][0]["env"]
    assert {"name": "CIUIC_METRICS_REQUIRE_TOKEN", "value": "false" if value is False else "true"} in environment
    credentials = {"credentials": {"name": METRICS_SECRET, "key": "token"}}
    assert endpoint.get("authorization") == (None if value is False else credentials)


def test_documented_values_are_valid() -> None:
    for sample in re.findall(r"```yaml\n(.*?)```", TEXTS["docs/cluster/monitoring.md"], re.S):
        run_helm(yaml.safe_load(sample))


@pytest.mark.suite("integrations")
def test_alerting_rules(tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(render()["PrometheusRule"]["spec"]))
    cases = shutil.copy(Path(__file__).with_name("alert_rule_cases.yaml"), tmp_path)
    for arguments in (("check", "rules", CHART / "files/alerts.yaml"), ("test", "rules", cases)):
        result = subprocess.run([install_prometheus() / "promtool", *arguments], capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.suite("integrations")
def test_restart_before_the_first_scrape_of_a_series_is_counted(tmp_path: Path) -> None:
    histories = {  # The values of each minute at the first and the second leader, and the restarts in the last hour.
        "new-job": ("_x80 1x10", "_", 1),
        "new-leader": ("2x70 stale", "_x75 3x15", 1),
        "old-restarts": ("5x90", "_", 0),
        "created-again": ("3x50 0x10 2x28", "_", 2),
    }
    series = [
        {"series": f'deepseekjob_job_restarts_total{{namespace="team", name="{name}", pod="{pod}"}}', "values": values}
        for name, history in histories.items()
        for pod, values in zip("ab", history, strict=False)
    ]
    expression = select_increase("restarts").replace("$namespace", "team").replace("$name", ".+")
    expected = [{"labels": f'{{namespace="team", name="{name}"}}', "value": row[2]} for name, row in histories.items()]
    case = {
        "interval": "1m",
        "input_series": [*series, {"series": "deepseekjob_leader", "values": "1x90"}],
        "promql_expr_test": [{"expr": expression, "eval_time": "90m", "exp_samples": expected}],
    }
    (tmp_path / "cases.yaml").write_text(yaml.safe_dump({"tests": [case]}))
    command = [install_prometheus() / "promtool", "test", "rules", tmp_path / "cases.yaml"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def list_panel_queries(dashboard: dict[str, Any], job: LiveJob) -> Iterator[tuple[str, str, bool]]:
    """Yield the panel title and expression of each query, with the variables filled in, and whether it is instant."""
    variables = {"$namespace": job.namespace, "$name": job.name, "$__rate_interval": "1m"}
    for panel in dashboard["panels"]:
        for target in panel.get("targets", ()):
            expression = re.sub(r"\$\w+", lambda match: variables[match[0]], target["expr"])
            yield panel["title"], expression, target.get("instant", False)


def run_query(prometheus: str, expression: str, instant: bool = True) -> list[Any]:
    if instant:
        return list(call_api(prometheus, "query", {"query": expression})["result"])
    window = {"start": time.time() - 300, "end": time.time(), "step": 1}
    return list(call_api(prometheus, "query_range", {"query": expression, **window})["result"])


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[S3Server]:
    server = S3Server(tmp_path / "s3")
    server.start()
    yield server
    server.stop()


@pytest.mark.suite("integrations")
async def test_a_real_job_fills_every_panel_and_its_stall_reaches_alertmanager(
    operator: OperatorProcess, account: Path, job: LiveJob, s3: S3Server, tmp_path: Path
) -> None:
    """The operator, its standby, the agents and the ranks are real processes. Only the NVIDIA driver is faked."""
    objects = render(
        overrides={name: {"for": "1s"} for name in ("DeepSeekJobNotProgressing", "DeepSeekJobOperatorDown")}
    )
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(objects["PrometheusRule"]["spec"]))
    dashboard = json.loads(objects["ConfigMap"]["data"]["deepseekjob.json"])
    install_driver(tmp_path)
    (tmp_path / "rank.py").write_text(SCRIPT)
    environment = s3.environment() | set_driver_state(tmp_path, "hot 0") | {"HANG_FILE": str(tmp_path / "hang")}
    pods = Pods(job, tmp_path, environment, tmp_path / "rank.py")
    await operator.start()
    with (
        operator_process(account, tmp_path / "standby", CIUIC_POD_UID="standby") as standby,
        chat_server_in_thread() as oncall,
        run_alertmanager(tmp_path, oncall.url) as alertmanager,
    ):
        standby.launch()
        # These settings are the ones that the Prometheus Operator derives from the PodMonitor.
        targets = [f"127.0.0.1:{replica.metrics_port}" for replica in (operator, standby)]
        scrape = {
            "job_name": "deepseekjob",
            "honor_labels": objects["PodMonitor"]["spec"]["podMetricsEndpoints"][0]["honorLabels"],
            "authorization": {"credentials": METRICS_TOKEN},
            "static_configs": [{"targets": targets, "labels": {"namespace": RELEASE_NAMESPACE}}],
        }
        configuration = {
            "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [scrape],
            "alerting": {"alertmanagers": [{"static_configs": [{"targets": [alertmanager.removeprefix("http://")]}]}]},
        }

        def find_alert(name: str) -> dict[str, Any] | None:
            alerts = [alert for request in oncall.requests for alert in request.body["alerts"]]
            return next((alert for alert in reversed(alerts) if alert["labels"]["alertname"] == name), None)

        with run_prometheus(tmp_path, configuration) as prometheus:
            kubelet = asyncio.create_task(pods.run())
            try:
                await train_and_recover(job, pods, s3, tmp_path / "output", prometheus)
                (tmp_path / "hang").touch()
                alert = await eventually("the alert arrives", lambda: find_alert("DeepSeekJobNotProgressing"))
                assert alert is not None and alert["status"] == "firing"
                assert (alert["labels"]["namespace"], alert["labels"]["name"]) == (job.namespace, job.name)
                assert alert["annotations"]["runbook_url"] == f"{RUNBOOK}#deepseekjobnotprogressing"

                leaders = sorted(series["value"][1] for series in run_query(prometheus, "deepseekjob_leader"))
                assert leaders == ["0", "1"] and not run_query(prometheus, 'ALERTS{alertname=~".*OperatorDown"}')
                queries = list(list_panel_queries(dashboard, job))
                results = [
                    (title, run_query(prometheus, expression, instant)) for title, expression, instant in queries
                ]
                assert {title for title, result in results if not result} == EMPTY_WITHOUT_STRAGGLER
                values = dict(results)
                assert [values[title][0]["value"][1] for title in ("Running jobs", "GPUs in use")] == ["1", "2"]
                assert "1" in [series["values"][-1][1] for series in values["Restarts in the last hour"]]
                for variable, expected in zip(
                    dashboard["templating"]["list"][1:], (job.namespace, job.name), strict=True
                ):
                    selector, label = variable["query"].removeprefix("label_values(").removesuffix(")").split(", ")
                    match = {"match[]": selector.replace("$namespace", job.namespace)}
                    assert call_api(prometheus, f"label/{label}/values", match) == [expected]
                print(f"{len(queries)} panel queries were run")
            finally:
                kubelet.cancel()
                pods.stop()
                print(pods.log())


async def train_and_recover(job: LiveJob, pods: Pods, s3: S3Server, output: Path, prometheus: str) -> None:
    """Run a job until it has stored a checkpoint and recovered from a crash."""
    store = {"endpoint": s3.endpoint, "region": "us-east-1", "pathStyle": True}
    job.apply(
        accelerator="nvidia",
        checkpoint={
            "path": f"s3://{s3.bucket}/run",
            "secretName": "s3",
            "s3": store,
            "directory": str(output),
        },
        watchdog={"notifyOnly": ["All"], "timeouts": {"stepSeconds": 10}},
    )
    await eventually("a checkpoint is stored", lambda: job.status().get("checkpoints", {}).get("lastCommitted"))
    # This Prometheus is seconds old, so it cannot tell when a restart before its first scrape has happened.
    await eventually("the job is scraped", lambda: run_query(prometheus, "deepseekjob_job_restarts_total"))
    (rank,) = pods.agents["tiny-0-0"].ranks()
    os.kill(rank, signal.SIGKILL)
    await eventually("the job recovers", lambda: "recoveredSeconds" in (job.status().get("failureHistory") or [{}])[-1])
