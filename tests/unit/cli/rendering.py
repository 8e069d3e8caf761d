"""Renders the status view as plain text."""

from ciuic_cli.common.console import create_console
from ciuic_cli.views.status import render_job
from deepseekjob.cluster.job_summary import JobSummary
from tests.unit.cli.recordings import NOW


def render(job: JobSummary, width: int = 100) -> str:
    screen = create_console(width=width, color_system=None, force_terminal=False)
    with screen.capture() as capture:
        screen.print(render_job(job, NOW), crop=False)
    return "\n".join(line.rstrip() for line in capture.get().splitlines())
