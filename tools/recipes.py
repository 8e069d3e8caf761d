"""Estimates the memory of each recipe on its nodes, for the table in docs/guides/recipes.md."""

import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import yaml

from ciuic_api.schema import quantity_bytes
from ciuic_api.training.memory_estimate import (
    GIB,
    MemoryBudget,
    estimate_step,
    resolve_auto_sizes,
    uses_resident_engine,
)
from ciuic_api.training.model import PRESETS, Preset
from ciuic_api.training.passes import Passes, choose_passes, may_enlarge_passes
from ciuic_api.training.snapshot_layout import SnapshotSpace
from ciuic_api.training.spec import Training

EXAMPLES = Path(__file__).resolve().parent.parent / "deploy/examples"
RESULTS = EXAMPLES.parent.parent / "docs/measurements/benchmarks.md"
RESULTS_HEADING = "## Recipes at their real sizes"
START = "<!-- `make gen` writes this table. -->\n"
END = "<!-- End of the table. -->\n"


def _describe_qwen(*sizes: int) -> dict[str, Any]:
    names = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers")
    return {
        "model_type": "qwen2",
        **dict(zip((*names, "num_attention_heads", "num_key_value_heads"), sizes, strict=True)),
    }


CONFIGS = {
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B": _describe_qwen(151936, 1536, 8960, 28, 12, 2),
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-7B": _describe_qwen(152064, 3584, 18944, 28, 28, 4),
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-14B": _describe_qwen(152064, 5120, 13824, 48, 40, 8),
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-32B": _describe_qwen(152064, 5120, 27648, 64, 40, 8),
    "deepseek-ai/DeepSeek-V2-Lite-Chat": {"model_type": "deepseek_v2", **asdict(PRESETS[Preset.DEEPSEEK_V2_LITE])},
}
"""The sizes in the config.json of each published model."""


@dataclass(frozen=True)
class Recipe:
    file: str
    gpu_gb: int
    node_gib: int
    gpus: tuple[str, ...] = ("A100", "H100")
    """The GPUs whose speed is modeled. The table shows the first."""
    record_tokens: int = 640
    """The assumed mean length of a record."""

    @property
    def name(self) -> str:
        training = self.read_job()["spec"]["training"]
        model = str(training["model"]["pretrained"]).removeprefix("deepseek-ai/DeepSeek-")
        if self.nodes > 1:
            return f"{model}, Full, {self.nodes} nodes"
        if "lora" not in training:
            return f"{model}, Full"
        return f"{model}, {'QLoRA' if training['lora'].get('quantize') else 'LoRA'}"

    @property
    def nodes(self) -> int:
        return int(self.read_job()["spec"]["nodes"])

    def read_duration(self) -> str:
        """Return the duration that `make bench NAME=recipes` has recorded."""
        for row in RESULTS.read_text().partition(RESULTS_HEADING)[2].splitlines():
            if row.startswith(f"| {self.name} |"):
                return row.split("|")[-2].strip()
        return "-"

    def read_job(self) -> Any:
        return yaml.safe_load((EXAMPLES / self.file).read_text())

    def count_step_records(self) -> int:
        training, ranks, _ = self.plan()
        return ranks * training.get_micro_batch_size() * training.get_micro_steps()

    def plan(self) -> tuple[Training, int, MemoryBudget]:
        """Return the settings as the trainer resolves them, the ranks of all nodes, and the memory of each rank."""
        spec = self.read_job()["spec"]
        ranks = self.nodes * spec["ranksPerNode"]
        limit_bytes = quantity_bytes(spec["resources"]["limits"]["memory"])
        written = Training.model_validate(spec["training"])
        budget = MemoryBudget(
            host=self.nodes * limit_bytes // ranks,
            device=self.gpu_gb * 10**9,
            is_resident=uses_resident_engine(written, ranks, is_fp16=False),
            snapshots=SnapshotSpace(),
        )
        training = written.resolve(ranks)
        model = training.model.with_stored_config(CONFIGS[str(training.model.pretrained)])
        training = training.model_copy(update={"model": model})
        passes = choose_passes(training, [ranks], budget, None) if may_enlarge_passes(written, training) else Passes()
        return resolve_auto_sizes(passes.apply(training), ranks, budget, training.get_sequence_length()), ranks, budget


RECIPES = (
    Recipe("deepseekjob.yaml", 80, 512),
    Recipe("recipes/r1-distill-1.5b-lora.yaml", 24, 32, gpus=("RTX 4090",)),
    Recipe("recipes/r1-distill-7b-lora.yaml", 24, 32, gpus=("RTX 4090",)),
    Recipe("recipes/r1-distill-7b-qlora.yaml", 12, 16, gpus=("RTX 4070",)),
    Recipe("recipes/r1-distill-14b-qlora.yaml", 24, 32, gpus=("RTX 4090",)),
    Recipe("recipes/r1-distill-32b-qlora.yaml", 32, 32, gpus=("RTX 5090",)),
    Recipe("recipes/r1-distill-7b.yaml", 80, 512),
    Recipe("recipes/r1-distill-32b-lora.yaml", 80, 512),
    Recipe("recipes/v2-lite.yaml", 80, 512, gpus=("H100",), record_tokens=220),
)


def update_table(page: Path, *, is_chinese: bool) -> str:
    """Return the text of a page with a current table."""
    heading = (
        "Recipe | GPUs | Node memory | Estimate per GPU | Estimate on the host | Estimated snapshots | Modeled duration"
    )
    places = ("in memory", "on disk")
    root = "../.."
    if is_chinese:
        heading = "配方 | GPU | 节点内存 | 每卡显存估算 | 主机内存估算 | 快照估算 | 建模推算的时长"
        places = ("存于内存", "存于磁盘")
        root = "../../.."
    rows = [heading, " | ".join(["---"] * 7)]
    for recipe in RECIPES:
        training, ranks, budget = recipe.plan()
        needed = budget.estimate(training, ranks)
        layout = budget.place_snapshots(needed)
        assert layout is not None
        local_ranks = ranks // recipe.nodes
        cells = (
            f"[{recipe.name}]({root}/deploy/examples/{recipe.file})",
            f"{ranks} x {recipe.gpu_gb} GB",
            f"{recipe.node_gib} GiB",
            _format_gib(estimate_step(training, ranks, budget).device),
            _format_gib(local_ranks * budget.sum_host_bytes(needed)),
            f"{layout.buffers} x {_format_gib(local_ranks * needed.shard)} {places[layout.is_on_disk]}",
            recipe.read_duration(),
        )
        rows.append(" | ".join(cells))
    text = page.read_text()
    table = "".join(f"| {row} |\n" for row in rows)
    return f"{text.partition(START)[0]}{START}\n{table}\n{END}{text.partition(END)[2]}"


def _format_gib(size_bytes: int) -> str:
    return f"{math.ceil(size_bytes / GIB)} GiB"
