"""The entry points. `deepseekjob` works on this machine, and `kubectl deepseek` in a cluster.

Both have the same subcommands, and `views/places.py` says which of them each one shows. Imports take most of a
command's time, so only a subcommand that the command line names is imported.
"""

import atexit
import gc
import importlib
import sys
from collections.abc import Collection
from io import TextIOWrapper

import typer

from deepseekjob.errors import ClientError

from .commands.global_options import apply_global_options, apply_main_options
from .common.console import is_local, print_error, show_notices
from .views.help_pages import ClusterPage, FinetunePage, MachinePage, MainPage, RunPage

COMMANDS = {
    "finetune": "finetune.fine_tune",
    "chat": "chat.start_chat",
    "run": "run.run_project",
    "list": "status.list_jobs",
    "status": "status.show_status",
    "dashboard": "dashboard.serve_dashboard",
    "logs": "logs.show_logs",
    "diagnostics": "diagnostics.show_diagnostics",
    "exec": "shell.execute_command",
    "doctor": "doctor.run_doctor",
    "convert": "convert.convert_file",
    "wait": "lifecycle.wait_for_jobs",
    "stop": "lifecycle.stop_jobs",
    "resume": "lifecycle.resume_jobs",
    "restart": "lifecycle.restart_job",
    "delete": "delete.delete_jobs",
    "download": "download.download_results",
    "avoid-node": "lifecycle.avoid_node",
    "nodes": "nodes.manage_nodes",
    "selftest": "selftest.run_selftest",
    "chaos": "chaos.inject_fault",
    "checkpoints": "checkpoints.app",
    "lr": "lr.plot_learning_rate",
    "version": "doctor.show_version",
}
"""The function or the group of each subcommand, in the package `commands`."""
PAGES = {"run": RunPage, "finetune": FinetunePage}


def build_app(page: type[MainPage], names: Collection[str] = COMMANDS) -> typer.Typer:
    """Return the program with this main page. Subcommands that are not in `names` are listed, but cannot be used."""
    app = typer.Typer(
        cls=page,
        no_args_is_help=True,
        add_completion=False,
        context_settings={"help_option_names": ["-h", "--help"]},
        pretty_exceptions_enable=False,
    )
    app.callback()(apply_main_options)
    for name in COMMANDS:
        if name in names:
            _add_command(app, name)
        else:
            app.command(name)(lambda: None)
    show_notices()
    return app


def _add_command(app: typer.Typer, name: str) -> None:
    from .commands.options import expand_option_groups

    module, _, attribute = COMMANDS[name].partition(".")
    command = getattr(importlib.import_module(f"ciuic_cli.commands.{module}"), attribute)
    if isinstance(command, typer.Typer):
        group = typer.Typer(help=command.info.help, no_args_is_help=True, callback=apply_global_options)
        for entry in command.registered_commands:
            assert entry.callback is not None
            group.command(entry.name)(expand_option_groups(entry.callback))
        app.add_typer(group, name=name)
    else:
        app.command(name, cls=PAGES.get(name))(expand_option_groups(command))


def _load_app(page: type[MainPage], names: Collection[str]) -> typer.Typer:
    """Build the program, and keep the garbage collector from searching its modules, which live until the end.

    These searches and the last one, at the exit, would take a quarter of a short command's time.
    """
    gc.disable()
    app = build_app(page, names)
    gc.freeze()
    gc.enable()
    atexit.register(gc.freeze)
    return app


def print_completions() -> None:
    """The entry point of `kubectl_complete-deepseek`."""
    from .completion import complete

    names = COMMANDS.keys() & sys.argv[1:-1] or COMMANDS  # The last word may be incomplete.
    print(*complete(typer.main.get_command(_load_app(ClusterPage, names)), sys.argv[1:]), sep="\n")


def run_on_machine() -> None:
    """The entry point of `deepseekjob`."""
    is_local.set(True)
    _run(MachinePage)


def run_in_cluster() -> None:
    """The entry point of `kubectl deepseek`."""
    _run(ClusterPage)


def _run(page: type[MainPage]) -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # The terminal's encoding may lack some characters.
    try:
        _load_app(page, sys.argv[1:])(prog_name=page.place.program)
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
    run_in_cluster()
