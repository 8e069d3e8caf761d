"""The two places in which the commands work, and what the help of each one shows.

The commands and their options are described for a cluster. `MACHINE` replaces the texts that do not suit a local run.
An option that a place hides is still parsed, so that its error can give the remedy.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class Place:
    """A *page* is a subcommand with its group, such as `checkpoints list`. The main page has the empty name."""

    program: str
    is_local: bool
    everyday_commands: tuple[str, ...]
    other_commands: Mapping[str, tuple[str, ...]]
    """The main page describes the everyday commands, and only names these by their purpose."""
    examples: Mapping[str, tuple[str, ...]]
    """The command lines of each page, without the program's name."""
    hidden_options: tuple[str, ...]
    """Each is an option of all pages, or a page and its option."""
    texts: Mapping[str, str] = field(default_factory=dict)
    """The help of a page, of an option of all pages, or of a page and its option or argument. Each everyday command
    has its text here instead of a docstring, so that the main page imports no command."""
    missing_commands: str
    """The advice for a command that only the other place has."""

    def has_command(self, name: str) -> bool:
        return name in self.everyday_commands or any(name in names for names in self.other_commands.values())


CLUSTER = Place(
    program="kubectl deepseek",
    is_local=False,
    everyday_commands=(
        *("finetune", "run", "list", "status", "logs", "wait", "stop", "resume", "delete", "download", "dashboard"),
    ),
    other_commands={
        "Find a problem": ("diagnostics", "exec", "doctor"),
        "Intervene in a job": ("restart", "checkpoints", "avoid-node", "chaos"),
        "Write a job file": ("convert", "lr"),
        "Check the cluster": ("selftest", "nodes", "version"),
    },
    examples={
        "finetune": (
            "finetune deepseek-ai/DeepSeek-R1-Distill-Qwen-7B my-data.jsonl --qlora",
            "finetune Qwen/Qwen3-8B s3://my-bucket/chats --gpus 8 --dry-run -o yaml",
        ),
        "": (
            "finetune MODEL my-data.jsonl",
            "run --nodes 2 --gpus 8 -- torchrun train.py",
            "logs my-job --follow",
            "download my-job",
        ),
        "run": (
            "run --nodes 2 --gpus 8 -- torchrun train.py --lr 3e-4",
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
        "checkpoints prune": (
            "checkpoints prune my-job --keep-last 2",
            "checkpoints prune my-job --keep-last 2 --delete",
        ),
        "nodes": ("nodes",),
        "selftest": ("selftest",),
        "chaos": ("chaos kill my-job --rank 1",),
        "version": ("version", "version --client"),
    },
    hidden_options=("--local", "--alerts"),
    texts={
        "": "Run, monitor and manage DeepSeekJobs in a Kubernetes cluster. For this machine, use `deepseekjob`.",
        "finetune": "Fine-tune a model with LoRA on your data, and export the adapter.\n\nIt uses one GPU, or CPUs if"
        " the cluster has none. Local files are uploaded. The same command continues the job, and other settings or"
        " records begin a new one.",
        "run": "Run a command with the files of the current directory, or apply a job file.\n\nWith a command, or if"
        " the job file has spec.code, the directory is uploaded and a new job is created. Any other job file is"
        " applied under its own name, which updates an existing job and retries a failed one.\n\nPrints the log, and"
        " exits with code 0 if the job completes. Ctrl+C detaches, and the job continues.",
        "list": "List jobs with their state and progress.",
        "status": "Show a job's state, progress, pods, checkpoints and last failure.",
        "logs": "Print the log of one rank, all ranks or the rank that failed last, also after the job was"
        " deleted.\n\n`--rank failed` shows only the attempt that failed, unless you add `--attempt` or `--follow`.",
        "wait": "Wait until jobs have ended. The exit code is 0 only if all have completed.",
        "stop": "Save a final checkpoint, stop jobs and release their nodes.\n\nA job stays in the state Suspended"
        " until you resume or delete it. A script that cannot save on request keeps its newest checkpoint. --selector"
        " skips the jobs that have already finished.",
        "resume": "Resume stopped jobs from their newest checkpoints.",
        "delete": "Delete jobs and their pods. Their runs stay in the store, unless you add --purge.\n\nThis does not"
        " wait for a final checkpoint. To save one, stop the job first. --purge shows what it will delete and asks for"
        " confirmation. It also works for a job that was deleted or has expired.",
        "download": "Download the files or a checkpoint of a job, also after the job was deleted.\n\nYou get the"
        " working directory and the checkpoint directory as the command has left them, also after a failure or a stop,"
        " without unchanged inputs. A running job gives the files that it has written so far, and a fine-tuning job"
        " its exported model. Nothing is written outside the destination. If a download is interrupted, the same"
        " command continues it.",
        "dashboard": "Open a read-only web dashboard with curves, ranks, failures and logs.\n\nIt runs on this machine"
        " and shows only what your Kubernetes credentials can read.",
    },
    missing_commands="It works only on this machine. Download the results, and use `deepseekjob {name} DIRECTORY`.",
)

_RUN_NAME = "Name of the run."
MACHINE = Place(
    program="deepseekjob",
    is_local=True,
    everyday_commands=("finetune", "chat", "run", "list", "status", "logs", "stop", "delete", "dashboard"),
    other_commands={
        "Get results": ("checkpoints", "download", "wait"),
        "Find a problem": ("diagnostics", "restart", "selftest", "version"),
        "Write a job file": ("lr",),
    },
    examples={
        "": ("finetune MODEL my-data.jsonl", "chat my-run", "run -- python train.py"),
        "finetune": (
            "finetune deepseek-ai/DeepSeek-R1-Distill-Qwen-7B my-data.jsonl --qlora",
            "finetune HuggingFaceTB/SmolLM2-135M-Instruct qa.csv --columns prompt=Question,response=Answer",
            "finetune ./my-adapter more-data.jsonl --eval test.jsonl --set lora.dropout=0.1",
            "finetune Qwen/Qwen3-8B my-data.jsonl --dry-run -o yaml",
        ),
        "chat": ("chat my-run", "chat ./my-adapter --temperature 0"),
        "run": (
            "run -- python train.py --lr 3e-4",
            "run --name my-run -- torchrun --nproc-per-node 4 train.py",
            "run -f job.yaml",
        ),
        "lr": ("lr job.yaml",),
        "list": ("list", "list -l sweep=lr"),
        "status": ("status my-run", "status my-run --watch", "status my-run --history"),
        "logs": ("logs my-run --follow", "logs my-run --rank 3"),
        "wait": ("wait my-run",),
        "dashboard": ("dashboard", "dashboard my-run"),
        "diagnostics": ("diagnostics my-run",),
        "stop": ("stop my-run",),
        "restart": ("restart my-run --rehearse", "restart my-run --from-step 900"),
        "delete": ("delete my-run other-run", "delete my-run --purge"),
        "download": ("download my-run ./model",),
        "checkpoints": ("checkpoints list my-run", "checkpoints export my-run ./merged"),
        "checkpoints save": ("checkpoints save my-run",),
        "checkpoints list": ("checkpoints list my-run",),
        "checkpoints verify": ("checkpoints verify my-run --step 1000",),
        "checkpoints export": ("checkpoints export my-run ./merged", "checkpoints export my-run ./adapter --adapter"),
        "checkpoints fork": ("checkpoints fork my-run lower-lr --step 1000",),
        "checkpoints pin": ("checkpoints pin my-run --step 1000 --reason baseline",),
        "checkpoints unpin": ("checkpoints unpin my-run --step 1000",),
        "checkpoints prune": ("checkpoints prune my-run --keep-last 2 --delete",),
        "selftest": ("selftest",),
        "version": ("version",),
    },
    hidden_options=(
        *("--local", "--namespace", "--context", "--kubeconfig", "--all-namespaces", "--mine", "--client"),
        *("--nodes", "--class", "--image", "--cpu", "--memory", "--mount", "--queue", "--store-secret", "--detach"),
        *("--requirements", "--no-requirements", "--extra", "--force-conflicts", "run --data"),
        *("selftest --from", "selftest --checkpoint-path", "selftest --secret", "selftest --endpoint"),
    ),
    texts={
        "": "Fine-tune a model or run your own training on this machine, and recover from crashes and hangs."
        " For a cluster, use `kubectl deepseek`.",
        "name": _RUN_NAME,
        "names": "Names of the runs.",
        "--selector": "Select the runs by label, such as sweep=lr.",
        "--store": "Directory or s3://BUCKET/PREFIX for checkpoints and results (default: ./deepseekjob-runs).",
        "--run": "Another run in the store.",
        "--resume": "Continue this run even if its settings have changed or another machine has not released it.",
        "finetune": "Fine-tune a model with LoRA on your data, and export the adapter.\n\nIt uses one GPU, or the"
        " CPU if there is none. Ctrl+C saves and stops. The same command continues the run, and other settings or"
        " records begin a new one.",
        "finetune model": "Hugging Face ID, modelscope://OWNER/NAME, the directory of a model or an adapter, or the"
        " name of an earlier run.",
        "chat": "Talk to a model before or after a fine-tune, with the chat template and the quantization of its"
        " training.\n\nEach piped line is a separate question, and standard output then has only the answers.",
        "chat name": "Name of a run, or the ID or the directory of a model or an adapter.",
        "run": "Run a command or a job file in the foreground, and restart it after a crash or a hang.\n\nCtrl+C stops"
        " it, and the same command with the run's --name continues it. The exit code is that of the command, or 99"
        " if the run was complete before, so that nothing was run.",
        "run command": "The command to run, after --.",
        "run --gpus": "Start the command once for each of this many GPUs, or with 0 once on the CPU (default: run it as"
        " it is typed).",
        "run --accelerator": "One of nvidia, ascend, cambricon or cpu.",
        "run --name": "Name of the run. Repeating a name continues its run (default: the directory's, with a suffix).",
        "run --secret": "Like --env, but masked in logs and never written to a file.",
        "run --label": "Label to select the run by. Repeatable.",
        "run --time": "Save and fail after 90m, 12h, 2d or H:MM:SS.",
        "run --dry-run": "Check the job and preview the training, and start nothing.",
        "list": "List the runs of this directory with their state and progress.",
        "status": "Show a run's state, progress, checkpoints and last failure.",
        "status name": "Name of the run (default: list all runs).",
        "dashboard": "Open a read-only web dashboard with curves, ranks, failures and logs.",
        "dashboard name": "Run to open (default: the list).",
        "logs": "Print the log of one rank, all ranks or the rank that failed last.",
        "diagnostics": "Show stack traces, output and resource usage from the last failure or stall.",
        "wait": "Wait until runs have ended. The exit code is 0 only if all have completed.",
        "stop": "Save a final checkpoint and stop runs. To continue one, repeat its command.",
        "restart": "Save a checkpoint and restart all ranks. This does not count toward the restart limit.",
        "delete": "Delete the state and the logs of runs. Their checkpoints and results stay, unless you add --purge.",
        "download": "Copy the exported model or a checkpoint of a run to a directory.",
        "checkpoints": "Save, list, verify, export, fork, pin and prune checkpoints.",
        "checkpoints export destination": "A directory or s3://BUCKET/PREFIX. It must not exist yet.",
        "checkpoints export --data": "Directory with tokenizer.json (default: the pretrained model or the run's data).",
        "selftest": "Test fine-tuning and recovery with a small model, and write deepseekjob-report.txt.\n\nNothing is"
        " downloaded. Exits with code 1 if a check fails.",
        "selftest --ranks-per-node": "Number of GPUs (default: 1).",
        "selftest --accelerator": "Vendor (default: nvidia, or cpu without a GPU).",
        "selftest --keep": "Do not delete the files of the test afterward.",
        "lr": "Plot the learning rate schedule of a job file.",
        "version": "Show the version.",
    },
    missing_commands="It works only in a cluster. There, use `kubectl deepseek {name}`.",
)
