"""Run one benchmark: `make bench NAME=name [ARGS=...]`. Most benchmarks update their page in docs/."""

import importlib
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass

from benchmarks.operator_logs import keep_operator_logs
from tests.support import ROOT, host_load


@dataclass(frozen=True)
class Benchmark:
    module: str
    """The module in this package whose `main` runs the benchmark. It finds its arguments in `sys.argv`."""
    description: str
    uses_cluster: bool = False
    measures_time: bool = True
    """Whether the benchmark refuses to run on a busy host."""


BENCHMARKS = {
    "failures": Benchmark("fault_matrix.__main__", "Each class of fault; takes hours and resumes", uses_cluster=True),
    "endurance": Benchmark("endurance.__main__", "A script through an hour of faults", uses_cluster=True),
    "comparison": Benchmark(
        "comparison.__main__",
        "A whole run compared with torchrun; takes hours and resumes",
        uses_cluster=True,
    ),
    "compatibility": Benchmark(
        "compatibility.__main__", "Real frameworks through four faults; needs root", measures_time=False
    ),
    "hook-overhead": Benchmark("hook_overhead", "The CPU time of the hook and the agents between saves"),
    "local-overhead": Benchmark("local_overhead", "The start and the steps of a local run compared with torchrun"),
    "response-times": Benchmark(
        "response_times.__main__", "Commands, the dashboard and a job's start beside kubectl; needs `make images`"
    ),
    "fine-tuning": Benchmark("fine_tuning.__main__", "The speed and memory of LoRA on SmolLM2 beside TRL"),
    # Time on a GPU is scarce, so this one also runs on a busy host, and then only prints its results.
    "gpu": Benchmark("gpu.__main__", "The trainer beside TRL and Unsloth; needs a GPU", measures_time=False),
    "save-pauses": Benchmark("save_pauses", "The pause of an automatic save, and its parts"),
    "save-planning": Benchmark(
        "save_planning", "The CPU time of a sharded save at 64 simulated ranks", measures_time=False
    ),
    "transfers": Benchmark("transfers", "The speed of a copy to a peer"),
    "recipes": Benchmark("recipes.__main__", "The memory and the modeled speed of each recipe", measures_time=False),
    "scale": Benchmark("scale", "The operator with 10,000 agents"),
    "article-tricks": Benchmark("article_tricks", "Huge pages, sample latency and layer-wise warmup"),
    "interfaces": Benchmark("interfaces", "All-reduce over a right and a wrong network interface; needs root"),
}


def describe_benchmarks() -> str:
    return "\n".join(f"  {name:17} {benchmark.description}" for name, benchmark in BENCHMARKS.items())


def main() -> None:
    if len(sys.argv) < 2:
        print(f"Set NAME to one of these benchmarks:\n{describe_benchmarks()}")
        return
    name = sys.argv.pop(1)
    if name not in BENCHMARKS:
        sys.exit(f"There is no benchmark {name!r}. Set NAME to one of these:\n{describe_benchmarks()}")
    benchmark = BENCHMARKS[name]
    module = importlib.import_module(f"benchmarks.{benchmark.module}")
    if benchmark.uses_cluster:
        result = subprocess.run([sys.executable, ROOT / "tools/localcluster", "up", "--build-images"])
        if result.returncode != 0:
            sys.exit(result.returncode)
    try:
        with ExitStack() as contexts:
            if benchmark.measures_time:
                contexts.enter_context(host_load.watch_host())
            if benchmark.uses_cluster:
                contexts.enter_context(keep_operator_logs(ROOT / "reports" / name))
            module.main()
    except host_load.BusyHostError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
