"""The examples on the help pages, and the grouping of the subcommands by task."""

import inspect
import re

import typer
from typer.models import CommandInfo

PROGRAM = "kubectl deepseek"
TASKS = {
    "Start a job": ("run", "submit", "convert", "lr"),
    "Watch a job": ("list", "status", "logs", "top", "history", "dashboard"),
    "Find a problem": ("profile", "exec", "diagnostics", "doctor"),
    "Control a job": ("stop", "resume", "restart", "delete", "avoid-node"),
    "Get the results": ("download", "checkpoints"),
    "Check the cluster": ("nodes", "selftest", "chaos", "version"),
}
EXAMPLES = {
    "": ("run --nodes 2 --gpus 8 -- torchrun train.py", "logs my-job --follow", "download my-job"),
    "run": (
        "run --nodes 2 --gpus 8 -- torchrun train.py --lr 3e-4",
        "run --gpus 0 --name my-job --detach -- python train.py",
        "run --dry-run -o yaml -- torchrun train.py",
    ),
    "submit": ("submit job.yaml",),
    "convert": ("convert pytorchjob.yaml",),
    "lr": ("lr job.yaml",),
    "list": ("list", "list -A -l team=research"),
    "status": ("status my-job", "status my-job --watch"),
    "logs": ("logs my-job --follow", "logs my-job --rank 3"),
    "top": ("top", "top my-job --sort-by gpu"),
    "history": ("history my-job",),
    "dashboard": ("dashboard", "dashboard my-job"),
    "profile": ("profile my-job", "profile my-job --seconds 30 --flame-graph slow.html"),
    "exec": ("exec my-job", "exec my-job --rank 8 -- nvidia-smi"),
    "diagnostics": ("diagnostics my-job",),
    "doctor": ("doctor", "doctor my-job"),
    "stop": ("stop my-job", "stop my-job --timeout 0"),
    "resume": ("resume my-job",),
    "restart": ("restart my-job", "restart my-job --rehearse", "restart my-job --from-step 900"),
    "delete": ("delete my-job", "delete my-job --purge", "delete --purge --older-than 30d"),
    "avoid-node": ("avoid-node my-job gpu-07", "avoid-node my-job gpu-07 --undo"),
    "download": ("download my-job", "download my-job ./model --checkpoint latest"),
    "checkpoints": ("checkpoints list my-job", "checkpoints save my-job"),
    "checkpoints save": ("checkpoints save my-job",),
    "checkpoints list": ("checkpoints list my-job",),
    "checkpoints verify": ("checkpoints verify my-job --step 1000",),
    "checkpoints export": ("checkpoints export my-job s3://models/my-model",),
    "checkpoints fork": ("checkpoints fork my-job team/lower-lr --step 1000",),
    "checkpoints pin": ("checkpoints pin my-job --step 1000 --reason baseline",),
    "checkpoints unpin": ("checkpoints unpin my-job --step 1000",),
    "checkpoints prune": ("checkpoints prune my-job --keep-last 2", "checkpoints prune my-job --keep-last 2 --delete"),
    "nodes": ("nodes",),
    "selftest": ("selftest",),
    "chaos": ("chaos kill my-job --rank 1",),
    "version": ("version", "version --client"),
}
"""The command lines that each help page shows, without the program's name. The main page has the empty name."""


def list_examples(page: str) -> list[str]:
    return [f"{PROGRAM} {example}" for example in EXAMPLES.get(page, ())]


def complete_help_pages(app: typer.Typer) -> None:
    """Add the examples to the help pages of all registered commands, and sort the commands by task."""
    tasks = {name: task for task, names in TASKS.items() for name in names}
    positions = {name: position for position, name in enumerate(tasks)}
    app.info.epilog = _format_examples("")
    app.registered_commands.sort(key=lambda command: positions.get(command.name or "", len(positions)))
    for command in app.registered_commands:
        command.rich_help_panel = tasks.get(command.name or "")
        _complete_page(command, command.name or "")
    for group in app.registered_groups:
        assert group.name is not None and group.typer_instance is not None
        group.rich_help_panel, group.epilog = tasks.get(group.name), _format_examples(group.name)
        for command in group.typer_instance.registered_commands:
            _complete_page(command, f"{group.name} {command.name}")


def _complete_page(command: CommandInfo, page: str) -> None:
    # Typer would keep the line breaks of the docstring, and add more to fit the terminal.
    command.help = re.sub(r"(?<=\S)\n(?=\w|`)", " ", command.help or inspect.getdoc(command.callback) or "")
    command.epilog = _format_examples(page)


def _format_examples(page: str) -> str | None:
    examples = list_examples(page)
    return "\n\n".join(["Examples:", *examples]) if examples else None  # Typer joins the lines of a paragraph.
