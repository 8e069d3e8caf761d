"""The table styles that the commands share, and the tables of a job's preflight results."""

from collections.abc import Container, Iterable, Iterator, Sequence

from rich.console import Group
from rich.table import Column, Table
from rich.text import Text

from deepseekjob.cluster.job_summary import Json


def create_table(headings: Iterable[str], right_aligned: Container[str] = ()) -> Table:
    """Return an empty table in the style of `kubectl get`. A cell that does not fit continues on the next line."""
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in headings:
        table.add_column(heading, justify="right" if heading in right_aligned else "left", overflow="fold")
    return table


def render_section(title: str, headers: Iterable[str], rows: Iterable[Sequence[object]]) -> Group:
    """Return a table with a title. Control characters are removed, because the cells contain text from pods."""
    table = Table(*(Column(header, overflow="fold") for header in headers), box=None)
    for row in rows:
        table.add_row(*(Text("".join(filter(str.isprintable, str(cell)))) for cell in row))
    return Group(Text(title, style="bold"), table, Text())


def render_preflight(preflight: Json) -> Iterator[Group | Text]:
    """Yield a table for each part of `status.internal.preflight` that has entries."""
    sections = (
        (
            "Interfaces",
            "interfaces",
            {"NAME": "name", "ADDRESS": "address", "MBIT/S": "megabitsPerSecond", "RESULT": "reason"},
        ),
        (
            "Versions and settings",
            "facts",
            {"NAME": "name", "VALUE": "value", "PODS": "pods", "DIFFERS IN": "outliers"},
        ),
        ("Variables in pod 0", "variables", {"NAME": "name", "VALUE": "value", "REASON": "reason"}),
        ("Findings", "findings", {"SEVERITY": "severity", "CODE": "code", "PROBLEM": "message", "REMEDY": "remedy"}),
    )
    for title, key, columns in sections:
        if rows := [[entry.get(field, "") for field in columns.values()] for entry in preflight.get(key, ())]:
            yield render_section(title, columns, rows)
    if megabits := preflight.get("benchmark", {}).get("allReduceMegabitsPerSecond"):
        yield Text(f"All-reduce between all ranks reaches {megabits / 1000:.2f} Gbit/s.")
    if preflight.get("findings"):
        return
    if preflight.get("passedPodsHash"):
        yield Text("Preflight reported no problems.")
    else:
        yield Text("Preflight has not finished.")
