"""Checks that docs/reference/metrics.md matches the exported metrics, which dashboards and alert rules depend on."""

import re
from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from ciuic_api.gpu_readings import READINGS
from ciuic_api.status.goodput import STAGES, Stages
from ciuic_api.status.job import Failure, JobStatus, RestartCounts, SlowRank, State, StoreUsage
from ciuic_api.verdicts import Verdict
from ciuic_api.wire.messages import GpuUsage, Throttle
from ciuic_operator.model.world import Agent
from ciuic_operator.outputs.metrics import GpuSeries, Metrics, UnmanagedSeries, VerdictSeries
from tests.support import ROOT, builders
from tests.support.builders import warning

DOCS = ROOT / "docs/reference/metrics.md"
CHART_FILES = ROOT / "charts/deepseekjob/files"


FAILED = Failure(at="", reason="RankKilled", counts_toward_limit=True, step=9, attempt=1, cause="")


def make_agents(_job_uid: str) -> dict[str, Agent]:
    gpus = (
        GpuUsage(**{reading.field: 90 for reading in READINGS}, throttle=Throttle.THERMAL),
        GpuUsage(busy_percent=50, power_watts=300),
        GpuUsage(),
    )
    agent = Agent(pod_uid="", report=builders.training_report(0, gpus=gpus), connected=True, heartbeat_age_seconds=0)
    spare = replace(agent, report=builders.training_report(0, gpus=gpus, ranks=()))
    return {"training": agent, "stale": replace(agent, heartbeat_age_seconds=60), "spare": spare}


def make_metrics() -> Metrics:
    """Return operator metrics that have at least one sample in every metric family."""
    metrics = Metrics()
    running = JobStatus(
        state=State.RUNNING,
        attempt=3,
        highest_step=40,
        tokens_per_second=9,
        loss="2.5000",
        last_committed=builders.committed(30),
        stored=StoreUsage(count=2, size_bytes=2048),
        skipped_steps=2,
        ettr="0.973",
        ettr_last_hour="0.9",
        lost_steps=7,
        failure_history=(FAILED.model_copy(update={"stages": Stages(detect=500, kill=1000)}),),
        restarts=RestartCounts(total=3, software=2, disruption=1, false_positive=1),
        rollbacks=1,
        warnings=(warning("TrainerWarning"),),
        slow_rank=SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True),
    )
    blocked = JobStatus(state=State.PENDING, reason="StoreRefused")
    jobs = [replace(builders.job(), status=running), replace(builders.job(), name="other", status=blocked)]
    metrics.register_sources(jobs=lambda: jobs, agents=lambda: 2, ages={"pods": lambda: 1.5})
    metrics.registry.register(GpuSeries(lambda: jobs[:1], make_agents))
    verdict = Verdict(node="gpu-07", problem="GpuFault", namespace="team", at=builders.NOW)
    metrics.registry.register(VerdictSeries(lambda: [verdict]))
    metrics.registry.register(UnmanagedSeries(lambda: jobs[1:]))
    metrics.record_reconcile("Training")
    metrics.record_error(ValueError())
    metrics.record_rejection("malformed")
    metrics.record_drop("webhook", "size")
    metrics.record_cpu_delay("team", 1.0)
    metrics.add_receiver("oncall")
    return metrics


def read_documented_metrics() -> dict[str, tuple[str, frozenset[str], str]]:
    """Return the documented type, labels and help text of each metric, by name."""
    documented = {}
    for line in DOCS.read_text().splitlines():
        if line.startswith("| `deepseekjob_"):
            name, kind, labels, meaning = (cell.strip() for cell in line.strip("|").split("|"))
            documented[name.strip("`")] = (kind, frozenset(labels.replace("`", "").replace(",", "").split()), meaning)
    return documented


def test_documented_metrics_match_exported_metrics() -> None:
    families = {}
    for family in text_string_to_metric_families(make_metrics().text().decode()):
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        name = f"{family.name}_total" if family.type == "counter" else family.name
        families[name] = (family.type, frozenset(labels), family.documentation)
    assert families == read_documented_metrics()


@pytest.mark.parametrize("file", ["alerts.yaml", "grafana-dashboard.json"])
def test_alerts_and_panels_use_only_exported_metrics(file: str) -> None:
    used = set(re.findall(r"deepseekjob_\w+", (CHART_FILES / file).read_text()))
    assert used and used <= read_documented_metrics().keys()


@pytest.mark.parametrize("file", ["alerts.yaml", "grafana-dashboard.json"])
def test_alerts_and_panels_group_by_exported_labels(file: str) -> None:
    metrics = read_documented_metrics()
    groups = re.findall(r"by \(([^)]*)\) \((?:\w+\()?(deepseekjob_\w+)", (CHART_FILES / file).read_text())
    assert groups and [(name, labels) for labels, name in groups if set(labels.split(", ")) - metrics[name][1]] == []


def test_every_alert_has_a_runbook() -> None:
    alerts = re.findall(r"- alert: (\w+)", (CHART_FILES / "alerts.yaml").read_text())
    assert alerts == re.findall(
        r"^### (DeepSeekJob\w+)$", (ROOT / "docs/cluster/monitoring.md").read_text(), re.MULTILINE
    )


def test_every_recovery_stage_is_documented() -> None:
    text = DOCS.read_text()
    assert [name for name in STAGES if f"| `{name}` |" not in text] == []


def lines(metrics: Metrics) -> set[str]:
    return set(metrics.text().decode().splitlines())


def test_job_metrics_reflect_the_job_status() -> None:
    samples = lines(make_metrics())
    labels = 'name="tiny",namespace="team"'
    assert {
        f"deepseekjob_job_ettr_ratio{{{labels}}} 0.973",
        f"deepseekjob_job_ettr_last_hour_ratio{{{labels}}} 0.9",
        f"deepseekjob_job_lost_steps_total{{{labels}}} 7.0",
        f"deepseekjob_job_skipped_steps{{{labels}}} 2.0",
        f'deepseekjob_job_recovery_seconds{{{labels},stage="kill"}} 1.0',
        f"deepseekjob_job_rollbacks_total{{{labels}}} 1.0",
        f'deepseekjob_job_warning{{{labels},reason="TrainerWarning"}} 1.0',
        f'deepseekjob_job_restarts_total{{class="software",{labels}}} 2.0',
        f'deepseekjob_job_restarts_total{{class="disruption",{labels}}} 1.0',
        f"deepseekjob_job_false_positive_restarts_total{{{labels}}} 1.0",
    } <= samples
    assert sum(line.startswith("deepseekjob_job_warning{") for line in samples) == 1, "only active warnings"
    assert not any('stage="pods"' in line for line in samples if line.startswith("deepseekjob_job")), (
        "stage not finished"
    )
    assert not any(line.startswith('deepseekjob_job_ettr_ratio{name="other"') for line in samples), (
        "unknown is not zero"
    )


def test_gpu_metrics_omit_spares_stale_reports_and_unknown_values() -> None:
    labels = 'name="tiny",namespace="team"'
    assert {
        f"deepseekjob_job_gpus{{{labels}}} 3.0",
        f"deepseekjob_job_gpu_utilization_ratio{{{labels}}} 0.7",
        f"deepseekjob_job_gpu_min_utilization_ratio{{{labels}}} 0.5",
        f'deepseekjob_job_gpus_throttled{{{labels},reason="thermal"}} 1.0',
    } <= lines(make_metrics())


def test_recovery_is_counted_once_on_completion() -> None:
    metrics = Metrics()
    recovering = JobStatus(failure_history=(FAILED.model_copy(update={"stages": Stages(detect=500)}),))
    stages = Stages(detect=500, decide=0, kill=1000, pods=0, restore=250, start=4000, first_step=2000)
    recovered = JobStatus(failure_history=(FAILED.model_copy(update={"stages": stages, "recovered_seconds": 1}),))
    metrics.record_status_write(JobStatus(), recovering)
    assert 'deepseekjob_recovery_seconds_count{stage="all"} 0.0' in lines(metrics)
    metrics.record_status_write(recovering, recovered)
    metrics.record_status_write(recovered, recovered.model_copy(update={"step": 10}))
    assert {
        'deepseekjob_recovery_seconds_count{stage="all"} 1.0',
        'deepseekjob_recovery_seconds_sum{stage="all"} 7.75',
        'deepseekjob_recovery_seconds_sum{stage="start"} 4.0',
    } <= lines(metrics)
