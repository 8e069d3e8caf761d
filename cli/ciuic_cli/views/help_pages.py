"""The examples on the help pages, and the layout of the main page."""

import copy
import inspect
import re
import sys
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption
from typer.models import CommandInfo

PROGRAM = "deepseekjob" if Path(sys.argv[0]).name == "deepseekjob" else "kubectl deepseek"
EVERYDAY_COMMANDS = ("run", "list", "status", "logs", "wait", "stop", "resume", "delete", "download", "dashboard")
OTHER_COMMANDS = {
    "Find a problem": ("diagnostics", "exec", "doctor"),
    "Intervene in a job": ("restart", "checkpoints", "avoid-node", "chaos"),
    "Write a job file": ("convert", "lr"),
    "Check the cluster": ("selftest", "nodes", "version"),
}
"""The main page describes the everyday commands, and only names these."""
EQUIVALENTS = {
    **dict.fromkeys(("submit", "apply", "create"), "run -f FILE"),
    **dict.fromkeys(("launch", "start", "sbatch"), "run -- COMMAND"),
    **dict.fromkeys(("cancel", "kill", "suspend"), "stop NAME"),
    **dict.fromkeys(("get", "ls", "ps", "queue"), "list"),
    "describe": "status NAME",
    "history": "status NAME --history",
    "top": "dashboard",
    "ssh": "exec NAME",
}
"""The command for each name that people know from other tools."""
RUN_PANELS = {
    "Resources": ("--nodes", "--gpus", "--accelerator", "--cpu", "--memory", "--class", "--queue"),
    "Code and data": (
        "--image",
        "--requirements",
        "--no-requirements",
        "--env",
        "--secret",
        "--data",
        "--mount",
        "--extra",
    ),
    "Limits and recovery": (
        "--time",
        "--max-restarts",
        "--resume",
        "--resume-args",
        "--checkpoint-directory",
        "--checkpoint-pattern",
    ),
    "Store": ("--store", "--store-secret", "--store-endpoint"),
}
"""An option that is not listed here appears in the first panel."""
RUN_EQUIVALENTS = {
    **dict.fromkeys(
        ("-v", "--volume"), "--mount CLAIM:PATH for a volume, or --data SOURCE[:PATH] for local files or a bucket"
    ),
    "--env-file": "--secret NAME or -e NAME for each variable, after loading the file with `set -a; . FILE`",
    **dict.fromkeys(("--gres", "--gpu", "--nproc-per-node", "--nproc_per_node"), "--gpus COUNT"),
    **dict.fromkeys(("-N", "--nnodes", "--num-nodes"), "--nodes COUNT"),
    **dict.fromkeys(("-p", "--partition"), "--queue NAME or --class NAME"),
    **dict.fromkeys(("-t", "--timeout"), "--time DURATION"),
    "--mem": "--memory SIZE, such as 64Gi",
    "--job-name": "--name NAME",
}
"""The advice for each option that people know from other tools."""
EXAMPLES = {
    "": ("run --nodes 2 --gpus 8 -- torchrun train.py", "logs my-job --follow", "download my-job"),
    "run": (
        "run --nodes 2 --gpus 8 -- torchrun train.py --lr 3e-4",
        "run --local -- torchrun --nproc-per-node 4 train.py",
        "run --gpus 0 --name my-job --detach -- python train.py",
        "run --secret HF_TOKEN --time 12h -l sweep=lr -- torchrun train.py",
        "run --resume my-job -- torchrun train.py",
        "run --dry-run -o yaml -- torchrun train.py",
        "run -f job.yaml",
    ),
    "convert": ("convert pytorchjob.yaml",),
    "lr": ("lr job.yaml",),
    "list": ("list", "list -A -l team=research"),
    "status": ("status my-job", "status my-job --watch", "status my-job --history"),
    "logs": ("logs my-job --follow", "logs my-job --rank 3"),
    "wait": ("wait my-job", "wait -l sweep=lr --timeout 3600"),
    "dashboard": ("dashboard", "dashboard my-job"),
    "exec": ("exec my-job", "exec my-job --rank 8 -- nvidia-smi"),
    "diagnostics": ("diagnostics my-job",),
    "doctor": ("doctor", "doctor my-job"),
    "stop": ("stop my-job", "stop -l sweep=lr --timeout 0"),
    "resume": ("resume my-job",),
    "restart": ("restart my-job", "restart my-job --rehearse", "restart my-job --from-step 900"),
    "delete": ("delete my-job other-job", "delete my-job --purge", "delete --purge --older-than 30d"),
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


class MainPage(TyperGroup):
    """The top-level command, with a short help page and advice for commands that other tools have."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        page = copy.copy(self)
        page.commands = {name: self.commands[name] for name in EVERYDAY_COMMANDS}
        TyperGroup.format_help(page, ctx, formatter)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] in EQUIVALENTS and not ctx.resilient_parsing:
            ctx.fail(f"There is no command {args[0]!r}. Use `{PROGRAM} {EQUIVALENTS[args[0]]}`.")
        return super().resolve_command(ctx, args)


class RunPage(TyperCommand):
    """The command `run`, with its options in panels and advice for options that other tools have."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for title, names in RUN_PANELS.items():
            for option in self.params:
                if isinstance(option, TyperOption) and option.opts[0] in names:
                    option.rich_help_panel = title
        super().format_help(ctx, formatter)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except typer.TyperException as error:
            if (name := getattr(error, "option_name", None)) in RUN_EQUIVALENTS:
                ctx.fail(f"There is no option {name}. Use {RUN_EQUIVALENTS[name]}.")
            raise


def complete_help_pages(app: typer.Typer) -> None:
    """Add the examples to the help pages of all registered commands, and the other commands to the main page."""
    width = max(map(len, OTHER_COMMANDS)) + 1
    groups = [f"{task + ':':<{width}}  {', '.join(names)}" for task, names in OTHER_COMMANDS.items()]
    app.info.epilog = "\n\n".join([*groups, _format_examples("")])
    for command in app.registered_commands:
        _complete_page(command, command.name or "")
    for group in app.registered_groups:
        assert group.name is not None and group.typer_instance is not None
        group.epilog = _format_examples(group.name)
        for command in group.typer_instance.registered_commands:
            _complete_page(command, f"{group.name} {command.name}")


def _complete_page(command: CommandInfo, page: str) -> None:
    # Typer would keep the line breaks of the docstring, and add more to fit the terminal.
    command.help = re.sub(r"(?<=\S)\n(?=\w|`)", " ", command.help or inspect.getdoc(command.callback) or "")
    command.epilog = _format_examples(page)


def _format_examples(page: str) -> str:
    return "\n\n".join(["Examples:", *list_examples(page)])  # Typer joins the lines of a paragraph.
