"""The entry point of `deepseekjob` and `kubectl deepseek`. It registers the subcommands and prints their errors."""

import sys
from io import TextIOWrapper
from typing import Any

import typer

from deepseekjob.errors import ClientError

from .commands import (
    chaos,
    checkpoints,
    convert,
    dashboard,
    delete,
    diagnostics,
    doctor,
    download,
    lifecycle,
    logs,
    lr,
    nodes,
    run,
    selftest,
    shell,
    status,
)
from .commands.options import Context, Kubeconfig, Namespace, expand_option_groups
from .common.console import print_error, show_notices
from .completion import complete
from .views.help_pages import PROGRAM, MainPage, RunPage, complete_help_pages

app = typer.Typer(
    name="kubectl-deepseek",
    cls=MainPage,
    help="Run, monitor and manage DeepSeekJobs.",
    no_args_is_help=True,
    add_completion=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    pretty_exceptions_enable=False,
)
app.command("run", cls=RunPage, context_settings={"allow_interspersed_args": False})(run.run_project)
app.command("list")(status.list_jobs)
app.command("status")(status.show_status)
app.command("dashboard")(dashboard.serve_dashboard)
app.command("logs")(logs.show_logs)
app.command("diagnostics")(diagnostics.show_diagnostics)
app.command("exec")(shell.execute_command)
app.command("doctor")(doctor.run_doctor)
app.command("convert")(convert.convert_file)
app.command("wait")(lifecycle.wait_for_jobs)
app.command("stop")(lifecycle.stop_jobs)
app.command("resume")(lifecycle.resume_jobs)
app.command("restart")(lifecycle.restart_job)
app.command("delete")(delete.delete_jobs)
app.command("download")(download.download_results)
app.command("avoid-node")(lifecycle.avoid_node)
app.command("nodes")(nodes.manage_nodes)
app.command("selftest")(selftest.run_selftest)
app.command("chaos")(chaos.inject_fault)
app.add_typer(checkpoints.app, name="checkpoints")
app.command("lr")(lr.plot_learning_rate)
app.command("version")(doctor.show_version)
for registered in (*app.registered_commands, *checkpoints.app.registered_commands):
    assert registered.callback is not None
    registered.callback = expand_option_groups(registered.callback)
complete_help_pages(app)
show_notices()


@app.callback()
@checkpoints.app.callback()
def apply_global_options(
    invocation: typer.Context, namespace: Namespace = None, context: Context = None, kubeconfig: Kubeconfig = None
) -> None:
    """Make the options before the subcommand the defaults of its own options."""
    values = {"namespace": namespace, "context": context, "kubeconfig": kubeconfig}
    given = {name: str(value) for name, value in values.items() if value is not None}

    def build_defaults(command: Any) -> dict[str, Any]:
        return given | {name: build_defaults(child) for name, child in getattr(command, "commands", {}).items()}

    invocation.default_map = build_defaults(invocation.command)


def print_completions() -> None:
    """The entry point of `kubectl_complete-deepseek`."""
    print(*complete(typer.main.get_command(app), sys.argv[1:]), sep="\n")


def main() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # The terminal's encoding may lack some characters.
    try:
        app(prog_name=PROGRAM)
    except ClientError as error:
        print_error(str(error))
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:
        sys.stderr.close()  # `kubectl deepseek logs | head`
    except OSError as error:  # This usually concerns a file given on the command line.
        print_error(f"{error.filename}: {error.strerror}" if error.filename else str(error))
        sys.exit(1)


if __name__ == "__main__":
    main()
