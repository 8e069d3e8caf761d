"""The `profile` subcommand, which samples the stacks of a running job and shows where ranks differ."""

import statistics
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.console import Group
from rich.text import Text

from ciuic_api.names import AGENT_PYTHON
from ciuic_api.plurals import format_count
from ciuic_api.wire.stack_samples import Activity, Place, RankSamples, SampledStack
from ciuic_cli.common.console import out, print_hint, print_warning
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.views.flame_graph import Stacks, render_flame_graphs
from deepseekjob.cluster.kube import Cluster
from deepseekjob.errors import ClientError

from .diagnostics import format_members
from .options import ClusterOptions, JobName, Output

SAMPLE_COMMAND = (AGENT_PYTHON, "-m", "ciuic_agent.diagnostics.sampling")
MIN_DIFFERENCE_PERCENT = 30
"""A rank stands out if it is in a function for this much more of its samples than the median of the other ranks."""
MIN_SAMPLES = 5
MAX_FINDINGS, MAX_GROUPS, MAX_PLACES = 5, 16, 3


def profile_job(
    name: JobName,
    seconds: Annotated[int, typer.Option(min=1, max=300, help="How long to sample. Cover at least one step.")] = 5,
    flame_graph: Annotated[
        Path | None, typer.Option(dir_okay=False, help="The HTML file to write (default: NAME-profile-TIME.html).")
    ] = None,
    output: Output = OutputFormat.TABLE,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Find out why a job is slow: sample all ranks, name the outlier and write a flame graph.

    DataLoader workers are sampled too. Training is not paused. This needs the permission to run commands in the job's
    pods.
    """
    ranks = collect_samples(cluster_options.connect(), name, seconds)
    if output is OutputFormat.TABLE:
        out.print(render_samples(ranks))
    else:
        print_data({"findings": list_findings(ranks), "ranks": ranks}, output)
    now = datetime.now().astimezone()
    path = flame_graph or Path(f"{name}-profile-{now:%Y%m%d-%H%M%S}.html")
    title = f"{name}: {seconds} s of samples at {now:%Y-%m-%d %H:%M:%S %Z}"
    path.write_text(render_flame_graphs(title, list_findings(ranks), merge_stacks(ranks)), encoding="utf-8")
    print_hint(f"\nFlame graph: {path}")


def collect_samples(cluster: Cluster, name: str, seconds: int) -> list[RankSamples]:
    """Sample all pods of a job, and return the result by rank. Raises ClientError if no pod has a rank."""
    listed = cluster.list_pods(cluster.get_job(name))
    pods = [pod["metadata"]["name"] for pod in listed if pod["status"].get("phase") == "Running"]
    results = cluster.execute_in_pods(pods, (*SAMPLE_COMMAND, str(seconds)), extra_seconds=seconds)
    if unresponsive := len(pods) - len(results):
        print_warning(f"{unresponsive} of {len(pods)} pods did not respond")
    ranks = []
    for pod, (_, text) in sorted(results.items()):
        last_line = text.rpartition("\n")[2]
        try:
            ranks += msgspec.json.decode(last_line, type=list[RankSamples])
        except msgspec.DecodeError:
            print_warning(f"pod {pod} could not be sampled: {last_line}")
    if not ranks:
        raise ClientError(f"{name} has no running ranks; `kubectl deepseek status {name}` shows why")
    return sorted(ranks, key=lambda entry: entry.rank)


def list_findings(ranks: Sequence[RankSamples]) -> list[str]:
    """Describe stopped ranks, and ranks that spend much more time in a function than the others, without waiting
    there."""
    findings = [f"Rank {entry.rank} is stopped by a signal." for entry in ranks if entry.is_stopped]
    findings += _describe_outliers(ranks)
    loader_findings = _describe_slow_loaders(ranks)
    return [*findings[: MAX_FINDINGS - len(loader_findings)], *loader_findings]


def _describe_outliers(ranks: Sequence[RankSamples]) -> list[str]:
    """Compare the slowest rank in each function with the median of the others. The largest difference comes first."""
    shares = {entry.rank: _sum_own_work(entry.places) for entry in ranks if entry.samples >= MIN_SAMPLES}
    if len(shares) < 2:
        return []
    differences = []
    for function in set[str]().union(*shares.values()):
        *others, (percent, rank) = sorted((share[function], rank) for rank, share in shares.items())
        usual = statistics.median_high(percent for percent, _ in others)
        if percent - usual >= MIN_DIFFERENCE_PERCENT:
            text = f"Rank {rank} spends {percent}% of its time in {function}, and the other ranks {usual}%."
            differences.append((usual - percent, text))
    return [text for _, text in sorted(differences)]


def _describe_slow_loaders(ranks: Sequence[RankSamples]) -> list[str]:
    """Say what the workers of slow data loaders do. This also finds a loader that is equally slow on all ranks."""
    waits = {
        entry.rank: sum(place.percent for place in entry.places if place.activity is Activity.DATA_LOADER)
        for entry in ranks
    }
    slow = [entry for entry in ranks if entry.samples >= MIN_SAMPLES and waits[entry.rank] >= MIN_DIFFERENCE_PERCENT]
    if not slow:
        return []
    percent = statistics.mean(waits[entry.rank] for entry in slow)
    text = f"The data loader takes {percent:.0f}% of the time of {_name_ranks(slow)}."
    work = sum((_sum_own_work(entry.loader_places) for entry in slow), Counter[str]())
    for function, total in work.most_common(1):
        sampled = sum(bool(entry.loader_places) for entry in slow)
        text += f" Its workers spend {total / sampled:.0f}% of their time in {function}."
    return [text]


def _name_ranks(members: Sequence[RankSamples]) -> str:
    return format_members("rank", [entry.rank for entry in members])


def _sum_own_work(places: Sequence[Place]) -> Counter[str]:
    """Return the percentage of samples in each function, without the calls in which a rank may wait for other ranks."""
    shares: Counter[str] = Counter()
    for place in places:
        if place.activity is Activity.DATA_LOADER:
            shares[f"the data loader, called from {_name_function(place)}"] += place.percent
        elif place.activity is None:
            shares[_name_function(place)] += place.percent
    return shares


def _name_function(place: Place) -> str:
    location, _, function = place.frame.rpartition(" ")
    return f"{function} ({location.rpartition(':')[0]})"


def render_samples(ranks: Sequence[RankSamples]) -> Group:
    """Render the findings, and the ranks grouped by their most frequent place, smallest group first."""
    lines = [Text(finding, "bold yellow") for finding in list_findings(ranks)]
    is_comparable = sum(entry.samples >= MIN_SAMPLES for entry in ranks) > 1
    if not lines and is_comparable:
        lines.append(Text("No rank stands out."))
    elif not lines:
        lines.append(Text("There are too few samples to compare ranks."))
    groups = _group_ranks(ranks)
    for members in groups[:MAX_GROUPS]:
        lines += _render_group(members)
    if len(groups) > MAX_GROUPS:
        lines.append(Text(f"\nand {len(groups) - MAX_GROUPS} more groups; use -o json to get all ranks", "dim"))
    return Group(*lines)


def _group_ranks(ranks: Sequence[RankSamples]) -> list[list[RankSamples]]:
    groups: dict[object, list[RankSamples]] = {}
    for entry in ranks:
        key = (entry.places[0].frame, entry.places[0].activity) if entry.places else entry.error
        groups.setdefault(key, []).append(entry)
    return sorted(groups.values(), key=len)


def _render_group(members: Sequence[RankSamples]) -> list[Text]:
    samples = format_count(sum(entry.samples for entry in members), "sample")
    lines = [Text.assemble("\n", (_name_ranks(members), "bold"), (f"  {members[0].error or samples}", "dim"))]
    lines += _render_places([entry.places for entry in members])
    if loaders := [entry.loader_places for entry in members if entry.loader_places]:
        lines += [Text("  data loader workers", "dim"), *_render_places(loaders)]
    return lines


def _render_places(ranks: Sequence[Sequence[Place]]) -> list[Text]:
    totals: Counter[str] = Counter()
    for places in ranks:
        for place in places:
            label = f"{place.frame} ({place.activity})" if place.activity else place.frame
            totals[label] += place.percent
    return [Text(f"{total / len(ranks):7.0f}%  {place}") for place, total in totals.most_common(MAX_PLACES)]


def merge_stacks(ranks: Sequence[RankSamples]) -> dict[str, Stacks]:
    """Return the stacks of each group of ranks, and of its DataLoader workers, by the heading of their flame graph."""
    groups = _group_ranks(ranks)
    if len(groups) > MAX_GROUPS:
        others = [entry for members in groups[MAX_GROUPS:] for entry in members]
        groups[MAX_GROUPS:] = [sorted(others, key=lambda entry: entry.rank)]
    graphs = {}
    for members in groups:
        subject = _name_ranks(members)
        graphs[subject.capitalize()] = _count_stacks(stack for entry in members for stack in entry.stacks)
        loader_stacks = (stack for entry in members for stack in entry.loader_stacks)
        graphs[f"Data loader workers of {subject}"] = _count_stacks(loader_stacks)
    return graphs


def _count_stacks(stacks: Iterable[SampledStack]) -> Stacks:
    counts: Stacks = Counter()
    for stack in stacks:
        counts[stack.frames] += max(stack.samples, 0)
    return counts
