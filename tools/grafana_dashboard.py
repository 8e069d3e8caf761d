"""Builds the chart's Grafana dashboard with the Grafana Foundation SDK.

Every query aggregates away the operator's pod, so that curves continue when another replica becomes the leader.
"""

import itertools
import string
from collections.abc import Iterator

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, table, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as common_models
from grafana_foundation_sdk.models import dashboard as models
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

DATASOURCE = models.DataSourceRef(type_val="prometheus", uid="${datasource}")
JOBS = 'namespace=~"$namespace", name=~"$name"'
JOB_LEGEND = "{{namespace}}/{{name}}"
RATE = "$__rate_interval"

Panel = stat.Panel | table.Panel | timeseries.Panel


def select_jobs(metric: str, *labels: str) -> str:
    """Return a query with one series for each selected job and each value of the additional labels."""
    return f"max by ({', '.join(('namespace', 'name', *labels))}) (deepseekjob_job_{metric}{{{JOBS}}})"


def select_increase(metric: str, *labels: str) -> str:
    """Return a query for the growth of a job's counter in the last hour.

    `increase` misses what happens before the first scrape of a series, and each new job or leader starts one. The
    difference from an hour ago includes that, but misses a reset. Both can only be too low, so the higher one counts.
    """
    group = ", ".join(("namespace", "name", *labels))
    series = f"deepseekjob_job_{metric}_total{{{JOBS}}}"
    increase = f"round(sum by ({group}) (increase({series}[1h])))"
    current = f"max by ({group}) ({series})"
    # A job without an earlier value is known to be new only if a leader was scraped at that time.
    zero_if_new = f"0 * {current} and on () (deepseekjob_leader offset 1h == 1)"
    difference = f"{current} - (max by ({group}) ({series} offset 1h) or ({zero_if_new}))"
    return f"({difference}) > {increase} or {increase}"


def build_graph(title: str, unit: str, queries: dict[str, str], description: str = "") -> timeseries.Panel:
    """Build a time series panel. `queries` maps legends to PromQL expressions."""
    legend = (
        common.VizLegendOptions()
        .show_legend(True)
        .display_mode(common_models.LegendDisplayMode.LIST)
        .placement(common_models.LegendPlacement.BOTTOM)
    )
    panel = timeseries.Panel().title(title).description(description).unit(unit).legend(legend).span(8).height(8)
    for (text, expression), letter in zip(queries.items(), string.ascii_uppercase, strict=False):
        panel.with_target(prometheus.Dataquery().expr(expression).legend_format(text).ref_id(letter))
    return panel.min(0).max(1) if unit == "percentunit" else panel


def build_job_graph(title: str, unit: str, metric: str, description: str = "") -> timeseries.Panel:
    return build_graph(title, unit, {JOB_LEGEND: select_jobs(metric)}, description)


def build_counter(title: str, expression: str, *colors: tuple[float | None, str]) -> stat.Panel:
    """Build a panel with one number. Each color applies from its threshold upward, and the first threshold is None."""
    steps = [models.Threshold(value=value, color=color) for value, color in colors or ((None, "text"),)]
    thresholds = dashboard.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(steps)
    query = prometheus.Dataquery().expr(f"{expression} or vector(0)").instant().ref_id("A")
    reduction = common.ReduceDataOptions().calcs(["lastNotNull"])
    panel = stat.Panel().title(title).with_target(query).thresholds(thresholds).reduce_options(reduction)
    return panel.decimals(0).span(4).height(4)


def build_table(title: str, expression: str, description: str) -> table.Panel:
    """Build a table of the labels of a query's current result."""
    query = prometheus.Dataquery().expr(expression).instant().format(PromQueryFormat.TABLE).ref_id("A")
    columns = {"excludeByName": {"Time": True, "Value": True}, "indexByName": {"namespace": 0, "name": 1, "state": 2}}
    organize = models.DataTransformerConfig(id_val="organize", options=columns)
    panel = table.Panel().title(title).description(description).with_target(query).with_transformation(organize)
    return panel.no_value("None").span(12).height(7)


def build_overview() -> Iterator[Panel]:
    def count_jobs(states: str) -> str:
        return f'count(max by (namespace, name) (deepseekjob_job_state{{{JOBS}, state=~"{states}"}}))'

    yield build_counter("Leading operators", "sum(deepseekjob_leader)", (None, "red"), (1, "green"))
    yield build_counter("Running jobs", count_jobs("Running"))
    yield build_counter("Waiting jobs", count_jobs("Pending|Starting|Suspending|Suspended"))
    yield build_counter("Restarting jobs", count_jobs("Restarting"), (None, "text"), (1, "orange"))
    yield build_counter("Failed jobs", count_jobs("Failed"), (None, "text"), (1, "red"))
    yield build_counter("GPUs in use", f"sum({select_jobs('gpus')})")
    yield build_table("Jobs", select_jobs("state", "state", "reason"), "For details, run `kubectl deepseek status`.")
    yield build_table("Warnings", select_jobs("warning", "reason"), "The warnings that are active now.")


def build_training() -> Iterator[Panel]:
    yield build_job_graph("Loss", "none", "loss", "The loss of rank 0, sampled from the job's status.")
    yield build_job_graph("Step", "locale", "step", "The step decreases when a checkpoint is restored.")
    yield build_job_graph("Tokens per second", "short", "tokens_per_second")


def build_reliability() -> Iterator[Panel]:
    yield build_job_graph(
        "ETTR in the last hour",
        "percentunit",
        "ettr_last_hour_ratio",
        "The share of time spent on productive training.",
    )
    restarts = select_increase("restarts", "class")
    yield build_graph("Restarts in the last hour", "none", {f"{JOB_LEGEND} {{{{class}}}}": restarts})
    yield build_graph("Steps lost in the last hour", "none", {JOB_LEGEND: select_increase("lost_steps")})
    stages = {f"{JOB_LEGEND} {{{{stage}}}}": select_jobs("recovery_seconds", "stage")}
    yield build_graph("Stages of the latest recovery", "s", stages)
    age = {JOB_LEGEND: f"time() - {select_jobs('checkpoint_timestamp_seconds')}"}
    yield build_graph("Age of the stored checkpoint", "s", age, "Losing a node can lose this much training time.")
    yield build_job_graph(
        "Straggler", "none", "slow_rank_ratio", "The straggler's compute time divided by the median of the other ranks."
    ).no_value("No straggler")


def build_gpus() -> Iterator[Panel]:
    utilization = {
        f"{JOB_LEGEND} mean": select_jobs("gpu_utilization_ratio"),
        f"{JOB_LEGEND} lowest": select_jobs("gpu_min_utilization_ratio"),
    }
    yield build_graph("Utilization", "percentunit", utilization)
    yield build_job_graph("Highest memory usage", "bytes", "gpu_max_memory_used_bytes")
    yield build_job_graph("Highest temperature", "celsius", "gpu_max_temperature_celsius")
    yield build_job_graph("Power", "watt", "gpu_power_watts").span(12)
    throttled = {f"{JOB_LEGEND} {{{{reason}}}}": f"{select_jobs('gpus_throttled', 'reason')} > 0"}
    yield build_graph("Throttled GPUs", "none", throttled).no_value("None").span(12)


def build_operator() -> Iterator[Panel]:
    yield build_graph("Connected agents", "none", {"agents": "sum(deepseekjob_agents_connected)"})
    delays = {
        "event loop": "max(deepseekjob_event_loop_lag_seconds)",
        "watch of {{watch}}": "max by (watch) (deepseekjob_watch_age_seconds)",
    }
    yield build_graph("Delays", "s", delays, "A lasting event loop delay means that the operator needs more CPU.")
    rates = {
        "reconciles": f"sum(rate(deepseekjob_reconciles_total[{RATE}]))",
        "errors": f"sum(rate(deepseekjob_reconcile_errors_total[{RATE}])) or vector(0)",
        "status writes": f"sum(rate(deepseekjob_status_writes_total[{RATE}]))",
    }
    yield build_graph("Reconciles", "ops", rates)


def build_variable(name: str, label: str, selector: str) -> dashboard.QueryVariable:
    """Build a drop-down list of the values of a job label."""
    variable = dashboard.QueryVariable(name).label(label).datasource(DATASOURCE)
    variable.query(f"label_values(deepseekjob_job_state{selector}, {name})")
    variable.refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED).sort(models.VariableSort.ALPHABETICAL_ASC)
    everything = models.VariableOption(selected=True, text="All", value="$__all")
    return variable.multi(True).include_all(True).all_value(".+").current(everything)


def render_dashboard() -> str:
    """Return the dashboard as JSON."""
    board = (
        dashboard.Dashboard("DeepSeekJob")
        .uid("deepseekjob")
        .description("Generated by `make gen` from tools/grafana_dashboard.py.")
        .tags(["deepseekjob"])
        .refresh("30s")
        .time("now-6h", "now")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .with_variable(dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus"))
        .with_variable(build_variable("namespace", "Namespace", ""))
        .with_variable(build_variable("name", "Job", '{namespace=~"$namespace"}'))
    )
    rows = {
        "Overview": build_overview(),
        "Training": build_training(),
        "Reliability": build_reliability(),
        "GPUs": build_gpus(),
        "Operator": build_operator(),
    }
    ids = itertools.count(1)
    for title, panels in rows.items():
        board.with_row(dashboard.Row(title).id(next(ids)))
        for panel in panels:
            board.with_panel(panel.datasource(DATASOURCE).id(next(ids)))
    return JSONEncoder(sort_keys=True, indent=1).encode(board.build()) + "\n"
