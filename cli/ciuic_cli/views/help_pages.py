"""The layout of the help pages, and advice for the commands and options that other tools have."""

import copy
import re
from collections.abc import Mapping
from typing import Any

from typer.core import TyperCommand, TyperGroup, TyperOption

from .places import CLUSTER, MACHINE, Place

CLUSTER_OPTIONS = ("--namespace", "--context", "--kubeconfig", "--all-namespaces")
EQUIVALENTS = {
    **dict.fromkeys(("submit", "apply", "create"), "run -f FILE"),
    **dict.fromkeys(("launch", "start", "sbatch"), "run -- COMMAND"),
    **dict.fromkeys(("cancel", "kill", "suspend"), "stop NAME"),
    **dict.fromkeys(("get", "ls", "ps", "queue"), "list"),
    **dict.fromkeys(("train", "sft", "fine-tune", "tune"), "finetune MODEL DATA"),
    **dict.fromkeys(("export", "merge"), "checkpoints export NAME DESTINATION"),
    "describe": "status NAME",
    "history": "status NAME --history",
    "top": "dashboard",
    "ssh": "exec NAME",
    "resume": "run --name NAME -- COMMAND",
}
"""The command for each name that people know from other tools."""
RUN_PANELS = {
    "Resources": ("--nodes", "--gpus", "--accelerator", "--cpu", "--memory", "--class", "--queue"),
    "Environment": (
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
        "--checkpoint-exclude",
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
    **dict.fromkeys(("--model", "--model_name_or_path", "--dataset"), "the command `finetune MODEL DATA`"),
    "--mem": "--memory SIZE, such as 64Gi",
    "--job-name": "--name NAME",
}
"""The advice for each option that people know from other tools."""
FINETUNE_EQUIVALENTS = {
    **dict.fromkeys(("--lora-rank", "--lora-r", "--rank"), "--set lora.rank=N"),
    "--lora-alpha": "--set lora.alpha=N",
    **dict.fromkeys(("--lora-target", "--target-modules"), "--set 'lora.targetModules=[q_proj, v_proj]'"),
    "--batch-size": "--set accumulation.steps=N for N records on each GPU in a step",
    "--per-device-train-batch-size": "--set microBatchSize=N",
    "--gradient-accumulation-steps": "--set accumulation.steps=N",
    "--output-dir": "--set export.path=DIRECTORY for the adapter, or --store DIRECTORY for the checkpoints too",
    "--on-invalid": "--set data.onInvalid=Skip",
    "--num-train-epochs": "--epochs N",
    **dict.fromkeys(("--cutoff-len", "--max-length"), "--sequence-length N"),
}


def list_examples(place: Place, page: str) -> list[str]:
    return [f"{place.program} {example}" for example in place.examples.get(page, ())]


class MainPage(TyperGroup):
    """The top-level command. It fits all subcommands to its place."""

    place: Place

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        place = self.place
        self.commands = {name: command for name, command in self.commands.items() if place.has_command(name)}
        _fit_page(self, "", place)
        width = max(map(len, place.other_commands)) + 1
        groups = [f"{task + ':':<{width}}  {', '.join(names)}" for task, names in place.other_commands.items()]
        self.epilog = "\n\n".join([*groups, self.epilog or ""])

    def format_help(self, ctx: Any, formatter: Any) -> None:
        page = copy.copy(self)
        page.commands = {name: self.commands[name] for name in self.place.everyday_commands}
        TyperGroup.format_help(page, ctx, formatter)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name = args[0]
        if not self.place.has_command(name) and not ctx.resilient_parsing:
            equivalent = EQUIVALENTS.get(name, "")
            if self.place.has_command(equivalent.partition(" ")[0]):
                ctx.fail(f"There is no command {name!r}. Use `{self.place.program} {equivalent}`.")
            if CLUSTER.has_command(name) or MACHINE.has_command(name):
                ctx.fail(f"There is no command {name!r} here. {self.place.missing_commands.format(name=name)}")
        return super().resolve_command(ctx, args)


class ClusterPage(MainPage):
    place = CLUSTER


class MachinePage(MainPage):
    place = MACHINE


class StartPage(TyperCommand):
    """A command that starts a job, with advice for options that other tools have."""

    equivalents: Mapping[str, str] = RUN_EQUIVALENTS

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except Exception as error:  # Its class is that of Click or, in later versions, of Typer.
            name = getattr(error, "option_name", "")
            advice = self.equivalents.get(name) or self.equivalents.get(name.replace("_", "-"), "")
            shown = [option.opts[0] for option in self.params if not getattr(option, "hidden", False)]
            if advice and (not advice.startswith("--") or advice.split()[0] in shown):
                ctx.fail(f"There is no option {name}. Use {advice}.")
            raise


class FinetunePage(StartPage):
    equivalents = RUN_EQUIVALENTS | FINETUNE_EQUIVALENTS


class RunPage(StartPage):
    """The command `run`, with its options in panels."""

    allow_interspersed_args = False

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for title, names in RUN_PANELS.items():
            for option in self.params:
                if isinstance(option, TyperOption) and option.opts[0] in names:
                    option.rich_help_panel = title
        super().format_help(ctx, formatter)


def _fit_page(command: Any, page: str, place: Place) -> None:
    """Give a command and its subcommands the texts, the options and the examples of a place."""
    # Typer would keep the line breaks of a docstring, and add more to fit the terminal.
    command.help = re.sub(r"(?<=\S)\n(?=\w|`)", " ", place.texts.get(page) or command.help or "")
    command.epilog = "\n\n".join(["Examples:", *list_examples(place, page)])  # Typer joins the lines of a paragraph.
    for parameter in command.params:
        name = parameter.opts[0] if isinstance(parameter, TyperOption) else parameter.name
        parameter.help = place.texts.get(f"{page} {name}") or place.texts.get(name) or parameter.help
        parameter.hidden = name in place.hidden_options or f"{page} {name}" in place.hidden_options
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""  # Typer 0.29 would show <bool>, as if the flag took a value.
        if place.is_local and name == "--local":
            parameter.default = True
        if place.is_local and name in CLUSTER_OPTIONS:
            parameter.callback = _refuse_cluster_option
    for name, child in getattr(command, "commands", {}).items():
        _fit_page(child, f"{page} {name}".strip(), place)


def _refuse_cluster_option(ctx: Any, option: Any, value: object) -> object:
    if value:
        ctx.fail(
            f"{MACHINE.program} works on this machine, so it has no option {option.opts[0]}. For a cluster, write"
            f" `{CLUSTER.program}` instead of `{MACHINE.program}`."
        )
    return value
