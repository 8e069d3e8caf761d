"""Models for `spec.training`, the configuration of the built-in trainer."""

import enum
import math
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field

from ciuic_api.schema import Quantity, Schema, bounded, cel, checked, directory_field, rules, with_rules

from .accumulation import DEFAULT_BY_STEP_ACCUMULATION, Accumulation, AccumulationMode
from .deepspeed_config import DeepSpeed, ParsedConfig, Precision, Settings, ZeroOptimization
from .deepspeed_overrides import Fields, resolve_fields
from .defaults import DEFAULTS, EVALUATION_BATCHES, EVALUATIONS_PER_RUN, Defaults, Kind
from .learning_rate import LearningRate, compute_learning_rate
from .model import AUX_LOSS_COEFFICIENTS, HUB_ID_PATTERN, MODELSCOPE_SCHEME, Model, Preset

MIN_AUTO_SEQUENCE_LENGTH = 512
"""The shortest sequence length that is suggested, or selected by `Auto`, to save memory."""
Pattern = Annotated[str, Field(min_length=1, max_length=200)]
Patterns = Annotated[tuple[Pattern, ...], Field(max_length=32)]


ColumnName = Annotated[str | None, Field(min_length=1, max_length=253)]
HubName = Annotated[str | None, Field(min_length=1, max_length=256)]
HUB_FIELDS = ("subset", "split", "revision")
"""The attributes of `Data` and `Source` that select files of a dataset on a hub."""


RUN_SCHEME = "run://"
"""A URL with this scheme is relative to the run's location in the checkpoint store, which may be a volume."""
EXPORT_PROVENANCE = "ciuic_export.json"
"""This file records the job, step and pretrained model of an export."""
EXPORT_DIRECTORY = "export"


def data_path_field(field: str) -> Any:
    """Declare a field that must be an absolute path, an S3 URI or the ID of a dataset on a hub."""
    return checked(
        "(self.startsWith('/') || self.startsWith('s3://')) || self.contains('/')"
        f" && self.matches('^({MODELSCOPE_SCHEME})?{HUB_ID_PATTERN}$')"
        " && !self.matches('[.](jsonl?|parquet|csv|txt|gz|zst)$')",
        f"{field} must be a directory in the pod, such as /data/x, an S3 URI, such as s3://bucket/x, or a dataset ID,"
        " such as owner/name or modelscope://owner/name;"
        " for a local file, start the job with `kubectl deepseek run -f`",
        min_length=1,
        max_length=1024,
    )


def _build_hub_rule(field: str) -> dict[str, str]:
    return cel(
        f"!({' || '.join(f'has(self.{name})' for name in HUB_FIELDS)})"
        " || !self.path.startsWith('/') && !self.path.startsWith('s3://')",
        f"{field}.subset, split and revision apply only if the path next to them is a dataset ID; remove them",
    )


class Columns(Schema):
    """Names the columns of raw records, as `columns` does in LLaMA-Factory. It is required unless they have a standard
    layout: `messages`, ShareGPT, Alpaca, `prompt` with `completion`, or `text` alone. Set `text`, or `messages`, or
    `prompt` and `response`."""

    model_config = with_rules(
        cel(
            "!has(self.text) || !(has(self.messages) || has(self.prompt) || has(self.query) || has(self.response)"
            " || has(self.reasoning) || has(self.history) || has(self.system) || has(self.tools))",
            "columns.text is for plain text, so the other columns have no effect; remove either",
        ),
        cel(
            "!has(self.messages) || !(has(self.prompt) || has(self.query) || has(self.response) || has(self.history))",
            "columns.messages is the whole conversation, so prompt, query, response and history have no effect; remove"
            " either",
        ),
    )

    text: ColumnName = None
    """The column with plain text, all of which is learned."""
    messages: ColumnName = None
    """The column with the list of messages."""
    prompt: ColumnName = None
    """The column with the question or instruction."""
    query: ColumnName = None
    """The column with a second part of the question, which follows the prompt on a new line."""
    response: ColumnName = None
    """The column with the answer."""
    reasoning: ColumnName = None
    """The column with the reasoning that leads to the last answer."""
    history: ColumnName = None
    """The column with earlier turns, as a list of [question, answer] pairs."""
    system: ColumnName = None
    """The column with the system prompt."""
    tools: ColumnName = None
    """The column with the schemas of the tools."""


class Source(Schema):
    """One dataset in a weighted mixture. All datasets must use the same tokenizer."""

    model_config = with_rules(_build_hub_rule("training.data.sources[]"))

    path: Annotated[str, data_path_field("training.data.sources[].path")]
    """The location of the dataset, in the same format as `training.data.path`."""
    subset: HubName = None
    """The subset of a dataset ID, as in `training.data.subset`."""
    split: HubName = None
    """The split of a dataset ID. Defaults to train."""
    revision: HubName = None
    """The branch, tag or commit of a dataset ID."""
    columns: Columns | None = None
    weight: Annotated[int | None, bounded(0, 1000)] = None
    """The relative sampling weight of this dataset in the mixture. 0 disables it, and the default is 1. If no source of
    a fine-tune has a weight, each epoch has every record once."""

    def is_on_hub(self) -> bool:
        return not self.path.startswith(("/", "s3://"))


SAMPLE_DATA_PATH = "/opt/ciuic/data/kjv"
MAX_SAMPLE_MODEL_PARAMETERS = 10_000_000
"""A resized Tiny preset with more parameters than this needs its own data."""
DATA_REQUIRED = (
    "training.data is required for this model: the bundled sample text is only for the Tiny test model; set"
    f" training.data.path to your data, or for a smoke test set training.data.sources to [{{path: {SAMPLE_DATA_PATH}}}]"
)


class PromptFormat(enum.StrEnum):
    CHAT = "Chat"
    PLAIN = "Plain"


class OverlongRecords(enum.StrEnum):
    TRUNCATE = "Truncate"
    SKIP = "Skip"


class OnInvalid(enum.StrEnum):
    FAIL = "Fail"
    SKIP = "Skip"


RAW_DATA_FIELDS = (
    "tokenizer",
    "chat_template",
    "columns",
    "on_invalid",
    "prompt_format",
    "held_out_every",
    "encoding",
)
"""The attributes of `Data` that determine how raw data is tokenized."""


class Data(Schema):
    """The training data: raw files that the job tokenizes, or a dataset created by the `ciuic-tokenize` command in the
    trainer image.

    Documents and conversations that are packed into one sequence are isolated: position IDs restart at each of them,
    and attention does not cross between them.
    """

    model_config = with_rules(
        cel(
            f"!has(self.sources) || self.path == '{SAMPLE_DATA_PATH}'",
            "training.data.path has no effect when sources is set; move it into sources or remove it",
        ),
        cel(
            "!has(self.sources) || self.sources.exists(s, !has(s.weight) || s.weight > 0)",
            "training.data.sources needs a weight above 0; raise one of them",
        ),
        cel(
            "self.heldOutEvery != 1",
            "training.data.heldOutEvery 1 leaves no records for training; set it to 0, or to 2 or more",
        ),
        _build_hub_rule("training.data"),
    )

    path: Annotated[str, data_path_field("training.data.path")] = SAMPLE_DATA_PATH
    """A path in the pod, an S3 URI, or the ID of a dataset: `owner/name` on the Hugging Face Hub, or
    `modelscope://owner/name`. A path or URI names the output directory of `ciuic-tokenize`, or raw data: a file, a
    directory or a pattern such as `/data/train-*.parquet`. S3 data uses the endpoint, region and credentials of
    `checkpoint`. `kubectl deepseek run -f` also accepts a path relative to the job file, and uploads
    it. The default is sample text for the Tiny model only."""
    subset: HubName = None
    """The subset of a dataset ID, which is also called its configuration. It is required if there are several and none
    is the default."""
    split: HubName = None
    """The split of a dataset ID. Defaults to train."""
    revision: HubName = None
    """The branch, tag or commit of a dataset ID. A run keeps the data that it started with, even if the branch
    moves."""
    sources: Annotated[tuple[Source, ...] | None, Field(min_length=1, max_length=32)] = None
    """Several datasets that are mixed by weight, as an alternative to `path`. You can change the weights of an existing
    job; each dataset then resumes from its previous position."""
    tokenizer: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The model whose tokenizer and chat template are applied to raw data, in the same format as
    `training.model.pretrained`, which is the default."""
    chat_template: Annotated[str | None, Field(min_length=1, max_length=32768)] = None
    """A Jinja chat template for raw data. It replaces the template of the tokenizer."""
    columns: Columns | None = None
    encoding: Annotated[str | None, Field(min_length=1, max_length=64)] = None
    """The encoding of raw text files that are not UTF-8 and have no byte order mark, by a name that Python knows, such
    as `cp1252`. If omitted, Chinese, Japanese and Korean encodings are detected, and other files are refused."""
    on_invalid: OnInvalid | None = None
    """The policy for a raw record that cannot be used. `Fail`, the default, stops the job at the first one. `Skip`
    leaves such records out, and the job reports how many there are."""
    prompt_format: PromptFormat = PromptFormat.CHAT
    """How raw records with a string `prompt` and `completion` are rendered. `Chat` applies the chat template, and
    fails without one. `Plain` joins the two strings and appends the end token, as TRL does."""
    held_out_every: Annotated[int, bounded(0, 10**9)] = 20
    """One in this many raw records is held out for evaluation. With 0, all records are used for training, and there is
    no evaluation."""
    overlong_records: OverlongRecords | None = None
    """The policy for a record with more tokens than `sequenceLength`. If omitted, a text is split into several records
    and a conversation is skipped, but a new run does not start if it would skip more than 5% of them. `Skip` leaves out
    any number of conversations, and also texts. `Truncate` keeps the beginning of a conversation, even if that cuts its
    answer, and splits a text. The job reports how many records lose tokens."""

    def overrides_tokenizer(self) -> bool:
        """Return whether the data is not encoded with the pretrained model's own tokenizer and chat template."""
        return self.tokenizer is not None or self.chat_template is not None

    def all_sources(self) -> tuple[Source, ...]:
        return self.sources or (Source(path=self.path, subset=self.subset, split=self.split, revision=self.revision),)

    def weights(self) -> tuple[int, ...]:
        return tuple(1 if source.weight is None else source.weight for source in self.all_sources())

    def paths(self) -> list[str]:
        """Return the path of each data source."""
        return [source.path for source in self.all_sources()]


class TrackerKind(enum.StrEnum):
    JSON_LINES = "JsonLines"
    JSON_STDOUT = "JsonStdout"
    TENSORBOARD = "TensorBoard"
    WANDB = "WandB"
    MLFLOW = "MLflow"


class Evaluation(Schema):
    """Configures periodic evaluation of the loss on held-out data."""

    model_config = with_rules(
        cel(
            "!has(self.everyEpochs) || !has(self.everySteps)",
            "training.eval.everySteps has no effect when everyEpochs is set; remove one of them",
        ),
        cel(
            "!has(self.full) || !self.full || !has(self.batches) || self.batches == 4",
            "training.eval.batches has no effect when full is true; remove one of them",
        ),
        cel(
            "!has(self.everySteps) || self.everySteps > 0 || !(has(self.path) || has(self.full) || has(self.saveBest))",
            "training.eval.everySteps 0 turns evaluation off, so its other fields have no effect; remove them",
        ),
        cel(
            "!has(self.split) || has(self.path) && !self.path.startsWith('/') && !self.path.startsWith('s3://')",
            "training.eval.split applies only if eval.path is a dataset ID; remove it",
        ),
    )

    path: Annotated[str | None, data_path_field("training.eval.path")] = None
    """Validation data that replaces the held-out records, in the same format as `training.data.path`. Raw data is read
    with the settings of `training.data`, and is never trained on, even if it is in the directory of that data. To train
    on all records, also set `training.data.heldOutEvery` to 0."""
    split: HubName = None
    """The split of a dataset ID in `path`. Defaults to validation."""
    every_epochs: Annotated[float | None, bounded(0.001, 10**6)] = None
    """The number of epochs between evaluations, which may be a fraction. It is an alternative to everySteps."""
    full: bool | None = None
    """If true, each evaluation uses every held-out or validation sample once, instead of a number of batches. That is
    the default in a fine-tune that has `path` and no `batches`."""
    save_best: bool | None = None
    """If true, a checkpoint is uploaded whenever the evaluation loss improves, and the best one is kept. It is skipped
    if an earlier upload is still running. Defaults to false, unless the best checkpoint is exported."""
    every_steps: Annotated[int | None, bounded(0, 10**9)] = None
    """The number of optimizer steps between evaluations. 0 disables evaluation. By default, a pretrained model is
    evaluated about ten times, and any other every 20 steps."""
    batches: Annotated[int | None, bounded(1, 10**6)] = None
    """The number of batches per evaluation. Defaults to 4, but see `full`. A batch has microBatchSize samples per rank,
    or accumulation.steps samples if microBatchSize is `Auto`. For conversations and prompts, it has as many records as
    an optimizer step."""

    def get_batches(self) -> int:
        return self.batches or EVALUATION_BATCHES

    @property
    def is_enabled(self) -> bool:
        return self.every_steps != 0


class Adam(Schema):
    """The hyperparameters of the AdamW optimizer."""

    beta1: Annotated[float | None, bounded(0, 0.999999)] = None
    """The decay rate of the gradient's moving average."""
    beta2: Annotated[float | None, bounded(0, 0.999999)] = None
    """The decay rate of the squared gradient's moving average."""
    epsilon: Annotated[float | None, bounded(1e-30, 1)] = None
    """The term that is added to the denominator of the update."""

    def to_arguments(self) -> dict[str, Any]:
        """Return the resolved settings as keyword arguments of PyTorch's AdamW."""
        return {"betas": (self.beta1, self.beta2), "eps": self.epsilon}


class Profile(Schema):
    """Profiles a range of steps on rank 0 with torch.profiler. A summary of time and memory use is logged, and a Chrome
    trace is uploaded to `diagnostics/profiles/` under the run's S3 prefix. Profiled steps are slower."""

    from_step: Annotated[int, bounded(1, 10**9)]
    """The first optimizer step to profile."""
    steps: Annotated[int, bounded(1, 100)] = 2
    """The number of optimizer steps to profile."""


class ExportDtype(enum.StrEnum):
    BF16 = "bf16"
    FP16 = "fp16"
    FP32 = "fp32"
    FP8 = "fp8"


class ExportFormat(enum.StrEnum):
    MERGED = "Merged"
    ADAPTER = "Adapter"
    DISABLED = "Disabled"


class ExportCheckpoint(enum.StrEnum):
    LAST = "Last"
    BEST = "Best"


class Export(Schema):
    """Writes the model in Hugging Face format after the last step. The job completes only if the export succeeds.
    A pretrained model is exported by default."""

    model_config = with_rules(
        cel(
            "!has(self.format) || self.format != 'Disabled'"
            " || !(has(self.path) || has(self.checkpoint) || has(self.dtype))",
            "training.export.format Disabled turns the export off, so its other fields have no effect; remove them",
        )
    )

    path: Annotated[str | None, directory_field("training.export.path")] = None
    """Defaults to the directory `export` of the run, from which `kubectl deepseek download` fetches the model.
    Otherwise, a directory on a volume that is mounted with podTemplate, or `s3://bucket/prefix`, which is written with
    the endpoint, region and credentials of `checkpoint`. It must be empty or hold an earlier export of this job, which
    is replaced."""
    format: ExportFormat | None = None
    """`Adapter` is only the adapters of `lora`, in the format of the peft library. It is the default with `lora`,
    unless the job also changes `model.config` or the router biases. `Merged` is a complete model, with any adapters
    added to the weights that they were trained on. `Disabled` turns the export off."""
    checkpoint: ExportCheckpoint | None = None
    """The weights to export. `Last`, the default, is the last step. `Best` is the checkpoint with the lowest evaluation
    loss. With `Best`, training waits for a running upload instead of skipping a better checkpoint."""
    dtype: ExportDtype | None = None
    """The data type of the exported weights. Defaults to that of the pretrained model or to bf16, and to fp32 for
    adapters. `fp8` writes a complete model in the block format of a pretrained FP8 model, such as DeepSeek-R1."""

    @property
    def location(self) -> str:
        return self.path or f"{RUN_SCHEME}{EXPORT_DIRECTORY}"


class Snapshots(Schema):
    """Settings for the memory tier, which holds snapshots (in-memory checkpoints) for fast restarts in the same
    pods."""

    every_steps: Annotated[int | None, bounded(1, 10**9)] = None
    """The number of optimizer steps between in-memory snapshots. Each checkpoint also takes one. By default, the
    trainer chooses the interval from their cost, so that they take at most 2% of the time."""
    peers: Annotated[int, bounded(0, 1)] = 0
    """Set to 1 to replicate each pod's latest snapshot to a peer pod. Losing a pod then loses no more steps than a rank
    crash."""
    size_limit: Quantity | None = None
    """The size of each pod's memory-backed snapshot volume. Defaults to the estimated size of 3 snapshots per rank, or
    5 with `peers`. With less, the built-in trainer keeps 2 snapshots, uses the disk, or takes none."""


class Guards(Schema):
    """Skips and reports optimizer steps with a loss or gradient spike. Steps with a NaN or infinite loss or gradient
    are always skipped."""

    spike_sigma: Annotated[float | None, bounded(0, 1000)] = None
    """A step is skipped if its loss or log gradient norm is this many standard deviations above the recent mean. 0
    disables spike detection, which is the default for a pretrained model. At 6, the default for other models, a norm
    below 4.5 times the typical norm is never a spike."""
    spike_window_steps: Annotated[int, bounded(8, 512)] = 128
    """The number of recent steps used as the baseline for spike detection. Detection starts when the window is half
    full."""


class LinearPrecision(Schema):
    """Overrides the precision of linear layers by name, such as `model.layers.3.self_attn.o_proj`, `*.shared_experts.*`
    or `lm_head`. `*` is a wildcard, and a module name selects all linear layers in it. If a pattern matches nothing,
    the job fails and lists the available names. Normalization layers and DeepSeek routers always compute in fp32."""

    fp32: Patterns = ()
    """The linear layers that compute in fp32, from their 16-bit weights."""
    bf16: Patterns = ()
    """The linear layers that stay in bf16 when the precision is fp8. Small layers always stay in bf16."""


DEFAULT_LORA_RANK = 16


class Lora(Schema):
    """Freezes the pretrained model and trains low-rank adapters (LoRA) on its linear layers. Checkpoints contain only
    the adapters, so `model.pretrained` must stay available. If that is an adapter, training continues it with its own
    rank, alpha and layers."""

    rank: Annotated[int | None, bounded(1, 1024)] = None
    """The inner dimension of each adapter. Defaults to 16."""
    alpha: Annotated[int | None, bounded(1, 65536)] = None
    """The output of each adapter is multiplied by alpha / rank. Defaults to twice the rank."""
    dropout: Annotated[float, bounded(0, 0.9)] = 0.0
    """The dropout probability for the input of each adapter."""
    target_modules: Annotated[Patterns | None, Field(min_length=1)] = None
    """The linear layers that get an adapter, such as `q_proj` or `self_attn`, in the same format as `training.freeze`.
    Defaults to all linear layers of the decoder layers. Routers and routed experts never get one."""
    quantize: bool | None = None
    """If true, the frozen linear layers of the decoder layers are held in 4 bits (QLoRA), in the NF4 format of
    bitsandbytes. They then take a quarter of the memory, and each rank holds all of them. Routed experts are not
    quantized. Defaults to false, or to the value with which the built-in trainer has trained a continued adapter."""

    def get_rank(self) -> int:
        return self.rank or DEFAULT_LORA_RANK

    def get_alpha(self) -> int:
        return self.alpha or 2 * self.get_rank()


class ActivationCheckpointing(enum.StrEnum):
    # YAML would read `on` and `off` as booleans.
    ALWAYS = "Always"
    DISABLED = "Disabled"
    AUTO = "Auto"


class RankWeightsMode(enum.StrEnum):
    FIXED = "Fixed"
    AUTO = "Auto"


RankWeight = Annotated[int, bounded(1, 1000)]


class RankWeights(Schema):
    """The relative speed of each rank, for jobs with mixed device types. The samples of a micro-step are split in this
    proportion, so a fast rank gets more than microBatchSize samples and needs more memory. The sample order and the
    mean loss do not change."""

    model_config = with_rules(
        cel(
            "has(self.values) == (self.mode == 'Fixed')",
            "training.rankWeights needs either values or mode: Auto; set exactly one of the two",
        )
    )

    mode: RankWeightsMode = RankWeightsMode.FIXED
    """`Fixed` uses `values`. `Auto` measures the weights each time the ranks start, so the last digits of the loss can
    differ between attempts."""
    values: Annotated[tuple[RankWeight, ...] | None, Field(min_length=1, max_length=4096)] = None
    """One weight for each rank."""


def _number_or_auto(value: Any) -> Any:
    """Check that a value is an integer or `Auto`.

    This gives one error, where pydantic would give one per union member.
    """
    if value not in ("Auto", None) and not isinstance(value, int):
        raise ValueError("write a number, or Auto")
    return value


def _bounded_or_auto(field: str, low: int, high: int, remedy: str) -> Any:
    """Declare a field that is either `Auto` or an integer in an inclusive range."""
    rule = cel("type(self) == int || self == 'Auto'", f"{field} must be a number without quotes, or Auto; {remedy}")
    return Field(json_schema_extra={"x-kubernetes-int-or-string": True, "minimum": low, "maximum": high} | rules(rule))


LENGTH_REQUIRED = "training needs exactly one of steps and epochs; for example, set steps: 1000 or epochs: 3"
_HAS_REAL_MODEL = (
    "(has(self.model.pretrained) || (has(self.model.preset) ? self.model.preset != 'Tiny' : has(self.model.config)))"
)
_HAS_AUTO_BATCH = "(has(self.microBatchSize) && self.microBatchSize == 'Auto')"
_EXPORTS_ADAPTER = "(has(self.export) && has(self.export.format) && self.export.format == 'Adapter')"
_IS_QUANTIZED = "(has(self.lora) && has(self.lora.quantize) && self.lora.quantize)"
_EMPTY_DEEPSPEED_CONFIG = ParsedConfig(Settings())


class Training(Schema):
    """Configures the built-in DeepSpeed ZeRO-3 trainer. To fine-tune, set `model.pretrained` and `data`. The defaults
    of the length, the batch, the learning rate and the optimizer depend on the kind of training, and a run keeps them
    when it resumes. See docs/trainer/training.md for their values."""

    model_config = with_rules(
        cel("has(self.steps) ? !has(self.epochs) : has(self.epochs) || has(self.model.pretrained)", LENGTH_REQUIRED),
        cel(
            "has(self.model.pretrained) || !has(self.lora) && !has(self.freeze)",
            "training.lora and training.freeze need a model to start from;"
            " set training.model.pretrained, or remove them",
        ),
        cel(
            f"!{_EXPORTS_ADAPTER} || !has(self.export.dtype) || self.export.dtype != 'fp8'",
            "training.export.dtype fp8 applies only to complete models; remove it, or set export.format to Merged",
        ),
        cel(
            f"!{_EXPORTS_ADAPTER} || !has(self.model.config)",
            "training.export.format Adapter would lose the changes of model.config; set it to Merged",
        ),
        cel(
            f"!{_EXPORTS_ADAPTER} || !has(self.model.biasUpdateRate) || self.model.biasUpdateRate == 0.0",
            "training.export.format Adapter would lose the updated router biases; set it to Merged, or remove"
            " model.biasUpdateRate",
        ),
        cel(
            f"has(self.lora) || !{_EXPORTS_ADAPTER}",
            "training.export.format Adapter needs training.lora; add that, or remove the format",
        ),
        cel(
            f"!{_IS_QUANTIZED} || self.precision != 'fp8'",
            "training.lora.quantize cannot be combined with precision fp8; remove one of them",
        ),
        cel(
            f"!{_IS_QUANTIZED} || self.expertParallel == 1",
            "training.lora.quantize cannot be combined with expertParallel; remove one of them",
        ),
        cel(
            "has(self.steps) || self.accumulation.mode != 'Dynamic'",
            "training.epochs needs a known number of samples per step; set steps instead, or remove accumulation.mode",
        ),
        cel(
            "!has(self.rankWeights) || has(self.deepspeed) || (has(self.microBatchSize)"
            f" ? type(self.microBatchSize) == int && self.microBatchSize > 1 : !{_HAS_REAL_MODEL})",
            "training.rankWeights requires a microBatchSize above 1, because each rank gets at least"
            " one sample; raise microBatchSize, or remove rankWeights",
        ),
        cel(
            f"!{_HAS_AUTO_BATCH} || self.accumulation.mode == 'Fixed'",
            "training.microBatchSize Auto requires a fixed number of samples per step;"
            " set microBatchSize to a number, or remove accumulation.mode",
        ),
        cel(
            f"!{_HAS_AUTO_BATCH} || has(self.deepspeed)"
            f" || (has(self.accumulation.steps) ? self.accumulation.steps > 1 : {_HAS_REAL_MODEL})",
            "training.microBatchSize Auto requires accumulation.steps above 1; set it to the number of samples per rank"
            " and optimizer step, for example 16",
        ),
        cel(
            "!has(self.model.preset) || self.model.preset == 'Tiny' || !has(self.learningRate.peak)"
            " || self.learningRate.peak <= 0.002",
            "training.learningRate.peak must be at most 0.002 with a DeepSeek preset; lower or remove it",
        ),
        cel(
            f"has(self.data.sources) || self.data.path != '{SAMPLE_DATA_PATH}' || !{_HAS_REAL_MODEL}",
            DATA_REQUIRED,
        ),
        cel(
            "!has(self.model.pretrained) || has(self.guards.spikeSigma) || self.guards.spikeWindowSteps == 128",
            "training.guards.spikeWindowSteps has no effect on a pretrained model without spikeSigma; set that to 6",
        ),
        cel(
            "!has(self.export) || !has(self.export.path) || !has(self.model.pretrained)"
            " || self.export.path != self.model.pretrained",
            "training.export.path would overwrite model.pretrained; choose another path",
        ),
        cel(
            "!has(self.profile) || !has(self.steps) || self.profile.fromStep <= self.steps",
            "training.profile.fromStep must not exceed steps; lower it",
        ),
        cel(
            "size(self.linearPrecision.bf16) == 0 || self.precision == 'fp8' || has(self.deepspeed)",
            "training.linearPrecision.bf16 requires precision fp8; set that, or remove the list",
        ),
        cel(
            "!has(self.auxLossCoefficient) || self.auxLossCoefficient == 0.0 || !has(self.model.config)"
            " || !has(self.model.config.model_type) || self.model.config.model_type in ['deepseek_v2', 'deepseek_v3']",
            "training.auxLossCoefficient applies only to model_type deepseek_v2 and deepseek_v3; remove it",
        ),
    )

    steps: Annotated[int | None, bounded(1, 10**9)] = None
    """The total number of optimizer steps to train for. Set this or `epochs`. A fine-tune defaults to 3 epochs."""
    epochs: Annotated[float | None, bounded(0.001, 10**6)] = None
    """The number of passes over the training data, which may be a fraction. The trainer converts it to steps when it
    has read the data, and reports them in `status.progress.totalSteps`."""
    model: Model = Model()
    lora: Lora | None = None
    freeze: Annotated[Patterns | None, Field(min_length=1)] = None
    """The parts of the pretrained model that are not trained, such as `embed_tokens`, `layers.0` or `mlp.experts`. A
    pattern matches whole components anywhere in the name of a parameter, and `*` is a wildcard. With `lora`, these
    parts get no adapter. If a pattern matches nothing, the job fails and lists the available names."""
    data: Data = Data()
    sequence_length: Annotated[
        int | Literal["Auto"] | None,
        BeforeValidator(_number_or_auto),
        _bounded_or_auto("training.sequenceLength", 8, 1048576, "4096 is common"),
    ] = None
    """The number of tokens per sample of plain text, and the limit for a record. Defaults to 4096 or the model's
    lower limit, and to 64 for the Tiny test model. `Auto` selects the
    largest power of two that the memory, data and model allow at the first start, and keeps it for the run. For `Auto`,
    the model's limit is 4096 with a preset, or max_position_embeddings with a config."""
    micro_batch_size: Annotated[
        int | Literal["Auto"] | None,
        BeforeValidator(_number_or_auto),
        _bounded_or_auto("training.microBatchSize", 1, 65536, "smaller values use less memory"),
    ] = None
    """The number of samples per rank in one micro-step (forward and backward pass). Without accumulation.steps, it
    changes only the memory and the speed, and a step keeps the default batch size. `Auto` selects the largest size that
    fits in memory, and accumulation.steps then counts each rank's samples per optimizer step. For conversations and
    prompts, a sample is one record, as in TRL and LLaMA-Factory. If omitted, a pass on a GPU combines as many
    micro-batches as fit without recomputing more layers."""
    activation_checkpointing: ActivationCheckpointing | None = None
    """Whether layers are computed again in the backward pass, which saves memory and adds up to a third to the
    computation. With `Disabled`, a rank keeps the activations and gathered weights of all layers. With `Auto`, the free
    memory decides: one rank, or ZeRO stage 1 or 2, recomputes only as many layers as a step needs, and other jobs
    recompute all or none. After an out-of-memory error, all layers are recomputed. If omitted, this is `Auto` for a
    DeepSeek-V2, V3, Llama, Mistral or Qwen model, and otherwise `Always`. Recomputation does not affect the results or
    the checkpoints. `Always` also limits a pass to one micro-batch, which can change the rounding."""
    document_masking: bool = True
    """If true, tokens attend only to their own document, and position IDs restart at each document. If false, each
    sample is one sequence, as in DeepSeek-V3's pretraining. Records are then not packed."""
    rank_weights: RankWeights | None = None
    accumulation: Accumulation = Accumulation()
    precision: Precision = Precision.AUTO
    """The precision of the forward and backward passes. `Auto` selects bf16 on accelerators and fp32 on CPUs. `fp16`
    uses dynamic loss scaling. `fp8` uses FP8 in large linear layers and bf16 elsewhere, on NVIDIA Ada, Hopper or later;
    other devices fall back to bf16 and raise the warning TrainerLimited. Master weights and optimizer state are
    always fp32."""
    linear_precision: LinearPrecision = LinearPrecision()
    learning_rate: LearningRate = LearningRate()
    weight_decay: Annotated[float | None, bounded(0, 1)] = None
    """The weight decay of the AdamW optimizer."""
    adam: Adam = Adam()
    gradient_clipping: Annotated[float | None, bounded(0, 1e6)] = None
    """The maximum global gradient norm. 0 disables clipping."""
    aux_loss_coefficient: Annotated[
        float | None,
        bounded(0, 1),
        Field(
            description="The coefficient of the sequence-level auxiliary loss that balances the load of the experts."
            " The reported loss does not include it. Defaults to the value that the preset was trained with:"
            f" {', '.join(f'{preset} {factor}' for preset, factor in AUX_LOSS_COEFFICIENTS.items())}. 0 turns it off."
        ),
    ] = None
    expert_parallel: Annotated[int, bounded(1, 4096)] = 1
    """The expert-parallel size: the experts of each layer are split across this many ranks, and tokens are sent to
    their experts. With 1, every rank gathers all experts of a layer, which is faster for small models. Checkpoints are
    compatible with any value."""
    guards: Guards = Guards()
    seed: Annotated[int, bounded(0, 2**31 - 1)] = 42
    """The random seed for weight initialization and data order."""
    deterministic: bool = False
    """If true, results are bitwise reproducible with the same ranks and devices. This selects deterministic cuBLAS,
    cuDNN and NCCL algorithms and avoids atomic additions, which is slower. CPU training is always deterministic."""
    eval: Evaluation = Evaluation()
    snapshots: Snapshots = Snapshots()
    checkpoint_every_steps: Annotated[int | None, bounded(1, 10**9)] = None
    """The number of optimizer steps between checkpoints in the store. By default, the trainer chooses the interval
    from their cost, up to 30 minutes."""
    checkpoint_every_epochs: Annotated[float | None, bounded(0.001, 10**6)] = None
    """The number of epochs between checkpoints, which may be a fraction. These are in addition to those of
    `checkpointEverySteps`."""
    export: Export | None = None
    profile: Profile | None = None
    trackers: Annotated[tuple[TrackerKind, ...], Field(max_length=5)] = ()
    """The formats in which metrics are written and uploaded to `logs/attempt-<n>/` under the run's S3 prefix.
    `JsonLines` records every step of every rank. `JsonStdout` prints rank 0's records to the pod log instead, for log
    collectors. The others record the metrics of rank 0, by default offline. `WandB` and `MLflow` require the wandb or
    mlflow Python package in the image."""
    deepspeed: DeepSpeed | None = None

    _batch_size: int | None = None
    _pass_rows: int = 1
    _chunk_factor: int = 1

    @property
    def kind(self) -> Kind:
        if self.model.pretrained is not None:
            return Kind.LORA if self.lora else Kind.FULL
        return Kind.TINY if self.model.get_preset() is Preset.TINY else Kind.PRETRAINING

    def get_defaults(self) -> Defaults:
        """Return the defaults of a new run, before the size of its data is known."""
        defaults = DEFAULTS[self.kind]
        return defaults | {"sequenceLength": min(defaults["sequenceLength"], self.model.max_sequence_length())}

    def copy_fields(self) -> Fields:
        # These two are not copied, because they hold the counted parameters and the parsed configuration.
        kept = {"model": self.model, "deepspeed": self.deepspeed}
        return Fields(self.model_dump(by_alias=True, exclude=set(kept)) | kept)

    def resolve(self, world_size: int, defaults: Defaults | None = None) -> Self:
        """Return the settings with each missing value taken from the DeepSpeed configuration, or else the defaults."""
        fields = self.copy_fields()
        settings = self.deepspeed_config().settings
        batch_size = resolve_fields(fields, settings, world_size, defaults or self.get_defaults())
        resolved = self.model_validate(fields.values)
        resolved._batch_size = batch_size or self._batch_size
        return resolved

    def limit_batch(self, samples: int) -> int:
        """Return the size of a step that has room for `samples`. The ranks need not divide the default batch size."""
        return min(samples, self._batch_size or samples)

    def has_one_length(self) -> bool:
        """Return whether exactly one of `steps` and `epochs` has a value or a default."""
        if self.steps is not None:
            return self.epochs is None
        return bool(self.epochs or self.get_defaults()["epochs"])

    def get_export(self) -> Export | None:
        """Return the export that follows the last step with its format, if there is one.

        `model` must be as the user wrote it.
        """
        if self.export is None and self.model.pretrained is None:
            return None
        export = self.export or Export()
        if export.format is None:
            changes_base = self.model.config is not None or bool(self.model.bias_update_rate)
            is_adapter = self.lora is not None and not changes_base and export.dtype is not ExportDtype.FP8
            return export.model_copy(update={"format": ExportFormat.ADAPTER if is_adapter else ExportFormat.MERGED})
        return None if export.format is ExportFormat.DISABLED else export

    @property
    def is_quantized(self) -> bool:
        return self.lora is not None and bool(self.lora.quantize)

    def get_steps(self) -> int:
        """Return the total number of optimizer steps.

        Raises ValueError if `epochs` has not been converted to steps yet.
        """
        if self.steps is None:
            raise ValueError("training.steps is not known before the trainer has read the data")
        return self.steps

    def with_steps(self, steps: int) -> Self:
        """Return the settings for a run of `steps` steps, with the warmup and the evaluation interval in steps."""
        evaluation = self.eval
        if evaluation.every_steps is None and evaluation.every_epochs is None:
            evaluation = evaluation.model_copy(update={"every_steps": math.ceil(steps / EVALUATIONS_PER_RUN)})
        rate = self.learning_rate.resolve_warmup(steps)
        return self.model_copy(update={"steps": steps, "learning_rate": rate, "eval": evaluation})

    def without_evaluation(self) -> Self:
        return self.model_copy(update={"eval": self.eval.model_copy(update={"every_steps": 0})})

    def with_lora(self, *, quantize: bool) -> Self:
        """Return the settings with adapters, for an estimate."""
        model = self.model
        if self.lora is None:
            model = model.with_counts(model.dimensions().parameters)  # The count of trained parameters is outdated.
        lora = (self.lora or Lora()).model_copy(update={"quantize": quantize})
        return self.model_copy(update={"lora": lora, "model": model})

    def exports_best(self) -> bool:
        return self.export is not None and self.export.checkpoint is ExportCheckpoint.BEST

    def saves_best(self) -> bool:
        """Return whether a checkpoint is uploaded whenever the evaluation loss improves."""
        if self.eval.save_best is not None:
            return self.eval.save_best
        return self.exports_best()

    def find_checkpoint_error(self, *, uploads: bool) -> str | None:
        """Return an error if a setting needs evaluations, or checkpoints in the store, that the job does not have."""
        if self.exports_best() and not (self.eval.is_enabled and self.saves_best()):
            return (
                "training.export.checkpoint is Best, but the job saves no evaluated checkpoints;"
                " provide held-out data or eval.path, and do not set eval.everySteps to 0 or eval.saveBest to false"
            )
        settings = {
            "export.checkpoint": self.exports_best(),
            "eval.saveBest": self.eval.save_best,
            "checkpointEveryEpochs": self.checkpoint_every_epochs,
        }
        for name, value in settings.items():
            if value and not uploads:
                return f"training.{name} needs checkpoints in the store; set checkpoint.path"
        return None

    def get_micro_batch_size(self) -> int:
        """Return the micro-batch size per rank, or its lower bound of 1 if `Auto` has not been resolved yet."""
        if self.micro_batch_size == "Auto":
            return 1
        return self.micro_batch_size or int(self.get_defaults()["microBatchSize"])

    def with_passes(self, rows: int, chunk_factor: int) -> Self:
        """Return the resolved settings with the sizes that `passes.py` has chosen."""
        training = self.model_copy()
        training._pass_rows = rows
        training._chunk_factor = chunk_factor
        return training

    def get_pass_rows(self) -> int:
        """Return the most rows that a rank computes in one forward and backward pass."""
        return max(self._pass_rows, self.get_micro_batch_size())

    def get_chunk_factor(self) -> int:
        return self._chunk_factor

    def get_sequence_length(self) -> int:
        """Return the sequence length in tokens, or the shortest automatic length if `Auto` has not been resolved
        yet."""
        if self.sequence_length == "Auto":
            return MIN_AUTO_SEQUENCE_LENGTH
        return self.sequence_length or int(self.get_defaults()["sequenceLength"])

    def count_trainable_parameters(self, parameters: int) -> int:
        """Return the number of trained parameters, or an overestimate, for a model that has `parameters` in total."""
        if self.model.trainable_parameters is not None:
            return self.model.trainable_parameters
        if self.lora is None:
            return parameters
        if self.model.preset is not None:
            return self.lora.get_rank() * self.model.architecture().sum_adapted_features()
        if self.model.config is not None and self.model.config.count_parameters():
            return self.lora.get_rank() * self.model.config.sum_adapted_features()
        # Adapters have less than 3 * rank / hidden size of a model's parameters, and the hidden size of published
        # models is about the cube root of their parameters, or more.
        return round(3 * self.lora.get_rank() * float(max(0, parameters) ** (2 / 3)))

    def get_rank_weights(self) -> tuple[int, ...] | None:
        """Return the fixed weight of each rank, or None if the ranks are equal or their weights are measured."""
        return self.rank_weights.values if self.rank_weights is not None else None

    def get_micro_steps(self) -> int:
        """Return the number of micro-steps per optimizer step, before any accumulation schedule is applied."""
        default = DEFAULT_BY_STEP_ACCUMULATION if self.accumulation.mode is AccumulationMode.BY_STEP else 1
        return self.accumulation.steps or default

    def deepspeed_config(self) -> ParsedConfig:
        """Return the parsed inline DeepSpeed configuration, which is empty if the job has none."""
        return self.deepspeed.parsed if self.deepspeed else _EMPTY_DEEPSPEED_CONFIG

    def zero(self) -> ZeroOptimization:
        """Return the job's ZeRO settings. Sizes that are "auto" are not resolved."""
        return self.deepspeed_config().settings.zero_optimization

    def compute_learning_rate(self, step: int, warmup: float) -> float:
        """Return the scheduled rate at `step` (from 1) for parameters that warm up for `warmup` steps."""
        scheduler = self.deepspeed_config().settings.scheduler
        if scheduler.type is not None:
            return scheduler.compute_learning_rate(self.learning_rate.get_peak(), step, self.get_steps(), warmup)
        return compute_learning_rate(self.learning_rate, step, self.get_steps(), warmup)

    def supports_world_size(self, world_size: int) -> bool:
        """Return whether this many ranks can be divided into the groups that the settings require."""
        return world_size % self.expert_parallel == 0

    def lacks_data(self) -> bool:
        """Return whether a real model would train on the bundled sample text by default."""
        if self.data.model_copy(update={"overlong_records": None}) != Data():
            return False
        return self.kind is not Kind.TINY or self.model.architecture().parameters() > MAX_SAMPLE_MODEL_PARAMETERS

    def get_aux_loss_coefficient(self) -> float:
        """Return the coefficient of the expert load-balancing loss, which defaults to that of the preset."""
        if self.aux_loss_coefficient is not None:
            return self.aux_loss_coefficient
        return AUX_LOSS_COEFFICIENTS[self.model.preset or Preset.TINY]


IMMUTABLE_FIELDS = ("model", "lora", "freeze", "sequenceLength", "seed")
"""The fields of `training` that the first checkpoint freezes, because they are part of its compatibility key."""
