"""`spec.training`: the typed configuration of the built-in trainer. Read by the trainer, the manifests and the CRD.

Every default is the tiny model that trains on two CPU cores; a real job states its own sizes.
"""

import enum
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, ConfigDict, Field

from ciuic_api.schema import Schema, bounded, cel, folder, rules

from .accumulation import USUAL_BY_STEP, Accumulation, AccumulationMode
from .deepspeed_config import ConfigMapKey, DeepSpeed, Precision
from .guards import Guards
from .learning_rate import LearningRate
from .linear_precision import LinearPrecision
from .memory_estimate import SHORTEST_SEQUENCE
from .model import AUX_LOSS_COEFFICIENTS, Model, Preset, size_in_cel


class Source(Schema):
    """One of several sets of token shards, all made with the same tokenizer."""

    path: Annotated[str, folder("training.data.sources[].path")]
    """As `training.data.path`."""
    weight: Annotated[int, bounded("training.data.sources[].weight", 0, 1000, "0 lets a source rest")] = 1
    """Samples are taken from the sources in the proportion of their weights."""


TEXT_OF_THE_IMAGE = "/opt/ciuic/data/kjv"
MAX_SAMPLE_MODEL_PARAMETERS = 10_000_000
"""A resized Tiny preset with more parameters than this needs its own data."""
DATA_REQUIRED = (
    "training.data is required for this model: the bundled sample text is only for the Tiny test model; set training.data.path"
    f" to the output of ciuic-tokenize, or for a smoke test set training.data.sources to [{{path: {TEXT_OF_THE_IMAGE}}}]"
)


class Data(Schema):
    """Token shards made by `ciuic-tokenize TEXT... FOLDER`, a command of the trainer image.

    Each document is seen alone: positions start anew behind its end token, and attention does not look beyond it.
    """

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                f"!has(self.sources) || self.path == '{TEXT_OF_THE_IMAGE}'",
                "training.data.path has no effect beside sources; put it among them or remove it",
            ),
            cel(
                "!has(self.sources) || self.sources.exists(s, s.weight > 0)",
                "training.data.sources needs a weight above 0; raise one of them",
            ),
        )
    )

    path: Annotated[str, folder("training.data.path")] = TEXT_OF_THE_IMAGE
    """Folder in the pod that holds manifest.json, tokenizer.json and the shards (the default is sample text for Tiny only), or the
    same in S3: `s3://bucket/folder`, with endpoint, region and keys of `checkpoint`. Its shards come to `cache` shortly
    before they are read."""
    sources: Annotated[tuple[Source, ...] | None, Field(min_length=1, max_length=32)] = None
    """Instead of `path`: several, mixed by weight. Weights may change while the job is suspended; each source then goes on
    where it was."""

    def all_sources(self) -> tuple[Source, ...]:
        return self.sources or (Source(path=self.path),)

    def weights(self) -> tuple[int, ...]:
        return tuple(source.weight for source in self.all_sources())

    def paths(self) -> list[str]:
        """Return the path of each data source."""
        return [source.path for source in self.all_sources()]


class TrackerKind(enum.StrEnum):
    JSON_LINES = "JsonLines"
    TENSORBOARD = "TensorBoard"
    WANDB = "WandB"
    MLFLOW = "MLflow"


class Evaluation(Schema):
    """Loss on the held-out part of the data."""

    every_steps: Annotated[int, bounded("training.eval.everySteps", 0, 10**9, "0 turns evaluation off")] = 20
    """Optimizer steps from one evaluation to the next."""
    batches: Annotated[int, bounded("training.eval.batches", 1, 10**6, "4 is enough for a curve")] = 4
    """Batches per evaluation, each of microBatchSize samples on every rank, or with `auto` of gradientAccumulation samples."""


class Profile(Schema):
    """Steps that torch.profiler records on rank 0: a short table in its log says where time and memory went, and a trace for
    chrome://tracing is uploaded beside the checkpoints, below `evidence/profiles/`. Recorded steps are slower."""

    from_step: Annotated[int, bounded("training.profile.fromStep", 1, 10**9, "10 is past the warm-up")]
    """The first of them."""
    steps: Annotated[int, bounded("training.profile.steps", 1, 100, "2 are enough to see what repeats")] = 2
    """How many."""


def _number_or_auto(value: Any) -> Any:
    """One sentence, where pydantic would have one for each type."""
    if value != "auto" and not isinstance(value, int):
        raise ValueError("write a number, or auto")
    return value


def _bounded_or_auto(field: str, low: int, high: int, remedy: str) -> Any:
    """For `int | Literal["auto"]`, as `bounded` is for a number."""
    rule = cel(
        f"type(self) == int ? self >= {low} && self <= {high} : self == 'auto'",
        f"{field} must be from {low} to {high}, or auto; {remedy}",
    )
    return Field(json_schema_extra={"x-kubernetes-int-or-string": True, "minimum": low, "maximum": high} | rules(rule))


EXPERTS_NEED_STAGE_3 = (
    "training.expertParallel needs ZeRO stage 3: below it, every rank keeps all weights; set"
    " training.deepspeed.zero_optimization.stage to 3, or expertParallel to 1"
)


class Training(Schema):
    """The built-in DeepSpeed ZeRO-3 trainer. All defaults are for the tiny model: with another one, state at least
    sequenceLength, learningRate and data."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "!has(self.rankWeights) || !self.autoRankWeights",
                "training.rankWeights has no effect with autoRankWeights; remove one of the two",
            ),
            cel(
                "!(has(self.rankWeights) || self.autoRankWeights) || (type(self.microBatchSize) == int"
                " && self.microBatchSize > 1) || has(self.deepspeedConfigMap) || (has(self.deepspeed)"
                " && has(self.deepspeed.train_micro_batch_size_per_gpu) && self.deepspeed.train_micro_batch_size_per_gpu > 1)",
                "training.rankWeights and autoRankWeights need a number above 1 as microBatchSize: each rank has at least one"
                " sample; state it, or remove them",
            ),
            cel(
                "type(self.microBatchSize) == int || self.accumulation.mode == 'Fixed'",
                "training.microBatchSize auto divides the samples of a step, whose number must be fixed; write a number, or"
                " remove accumulation.mode",
            ),
            cel(
                "type(self.microBatchSize) == int || (has(self.gradientAccumulation) && self.gradientAccumulation > 1)"
                " || has(self.deepspeedConfigMap) || (has(self.deepspeed)"
                " && has(self.deepspeed.gradient_accumulation_steps) && self.deepspeed.gradient_accumulation_steps > 1)",
                "training.microBatchSize auto divides the samples that each rank has in a step, and gradientAccumulation says"
                " how many these are; raise it, 16 is a start",
            ),
            cel(
                "(!has(self.model.preset) || self.model.preset == 'Tiny') && (!has(self.model.parameters) ||"
                " self.model.parameters <= 100000000) || self.learningRate.peak <= 0.002",
                "training.learningRate.peak must be at most 0.002 with a DeepSeek preset or more than 100 million parameters,"
                " and its default is for the tiny model; state it: DeepSeek-V2-Lite was trained with 4.2e-4",
            ),
            cel(
                f"has(self.data.sources) || self.data.path != '{TEXT_OF_THE_IMAGE}' || !(has(self.model.config)"
                " || has(self.model.pretrained) || has(self.model.preset) && self.model.preset != 'Tiny')",
                DATA_REQUIRED,
            ),
            cel(
                "!has(self.profile) || self.profile.fromStep <= self.steps",
                "training.profile.fromStep must not exceed steps; lower it",
            ),
            cel(
                "size(self.linearPrecision.bf16) == 0 || self.precision == 'fp8' || has(self.deepspeedConfigMap)"
                " || (has(self.deepspeed) && has(self.deepspeed.fp8) && self.deepspeed.fp8.enabled)",
                "training.linearPrecision.bf16 is for precision fp8; set that, or remove the list",
            ),
            cel(
                "!has(self.auxLossCoefficient) || self.auxLossCoefficient == 0.0 || !has(self.model.config)"
                " || self.model.config.model_type in ['deepseek_v2', 'deepseek_v3']",
                "training.auxLossCoefficient is for DeepSeek's experts, which no other model_type of model.config has; remove it",
            ),
            cel(
                f"self.expertParallel <= 1 || (!has(self.model.config) &&"
                f" {size_in_cel('n_routed_experts', 'self.model')} % self.expertParallel == 0)",
                "training.expertParallel must divide the routed experts of a DeepSeek preset, and is 1 with model.config;"
                " lower it",
            ),
            cel(
                "self.expertParallel <= 1 || !has(self.deepspeed) || !has(self.deepspeed.zero_optimization)"
                " || self.deepspeed.zero_optimization.stage == 3",
                EXPERTS_NEED_STAGE_3,
            ),
            cel(
                "!has(self.deepspeed) || !has(self.deepspeedConfigMap)",
                "training.deepspeed and deepspeedConfigMap must not both be given; remove one",
            ),
        )
    )

    steps: Annotated[int, bounded("training.steps", 1, 10**9, "it is the number of optimizer steps")]
    """Optimizer steps after which the job is complete."""
    model: Model = Model()
    data: Data = Data()
    sequence_length: Annotated[
        int | Literal["auto"],
        BeforeValidator(_number_or_auto),
        _bounded_or_auto("training.sequenceLength", 8, 1048576, "4096 is common"),
    ] = 64
    """Tokens per sample. `auto`: the first attempt takes the largest power of two that memory, data and model allow, and the run
    keeps it. Presets allow the 4096 that DeepSeek's models were trained with, a config its max_position_embeddings."""
    micro_batch_size: Annotated[
        int | Literal["auto"],
        BeforeValidator(_number_or_auto),
        _bounded_or_auto("training.microBatchSize", 1, 65536, "lower it if memory is short"),
    ] = 4
    """Samples per rank and micro-step. `auto`: trains as 1 does, but computes as many of the gradientAccumulation micro-steps at
    once as memory allows."""
    rank_weights: Annotated[
        tuple[Annotated[int, bounded("training.rankWeights[]", 1, 1000, "2 beside 1 is twice as fast")], ...] | None,
        Field(min_length=1, max_length=4096),
    ] = None
    """For devices that are not alike: how fast each rank is beside the others. The samples of a micro-step are divided in
    this proportion, so a fast rank gets more than microBatchSize and needs the memory for it. Order of samples and mean loss
    stay the same."""
    auto_rank_weights: bool = False
    """Each attempt begins by measuring those weights. The losses then differ in their last digits from attempt to attempt."""
    gradient_accumulation: Annotated[
        int | None, bounded("training.gradientAccumulation", 1, 65536, "1 means every micro-step updates")
    ] = None
    """Micro-steps per optimizer step. Absent: 1, and 8 with accumulation.mode ByStep, which multiplies them."""
    accumulation: Accumulation = Accumulation()
    precision: Precision = Precision.AUTO
    """Of the forward and backward pass; auto: bf16 on an accelerator, fp32 on a CPU, where that is twice as fast. fp16 comes with
    a loss scale that finds its own way. fp8 is bf16 with FP8 in the large linear layers, on NVIDIA's Ada, Hopper and later; without
    them it is bf16, and the condition PrecisionUnavailable says so. Master weights and optimizer state are always fp32."""
    linear_precision: LinearPrecision = LinearPrecision()
    learning_rate: LearningRate = LearningRate()
    weight_decay: Annotated[float, bounded("training.weightDecay", 0, 1, "0.1 is common")] = 0.1
    """Of AdamW."""
    gradient_clipping: Annotated[float, bounded("training.gradientClipping", 0, 1e6, "0 turns clipping off")] = 1.0
    """Highest norm of the gradient over all parameters."""
    aux_loss_coefficient: Annotated[
        float | None,
        bounded("training.auxLossCoefficient", 0, 1, "0 turns it off"),
        Field(
            description="Of the auxiliary loss that keeps the experts evenly used within each sample; the loss in logs and"
            " curves is without it. Absent: what the preset was trained with,"
            f" {', '.join(f'{preset} {factor}' for preset, factor in AUX_LOSS_COEFFICIENTS.items())}. 0 turns it off."
        ),
    ] = None
    expert_parallel: Annotated[
        int, bounded("training.expertParallel", 1, 4096, "8 is common; it must divide ranks and experts")
    ] = 1
    """Ranks that hold the experts of a layer together, each its share: tokens travel to their experts. 1: every rank gathers all
    experts of a layer, which is faster for small models. Checkpoints fit any value."""
    guards: Guards = Guards()
    seed: Annotated[int, bounded("training.seed", 0, 2**31 - 1, "any integer will do")] = 42
    """Of initialisation and data order."""
    deterministic: bool = False
    """The same bits at every run with the same ranks and devices, also on accelerators, where it costs some speed: fixed
    algorithms in cuBLAS, cuDNN and NCCL, and no atomic additions. On a CPU it is always so."""
    eval: Evaluation = Evaluation()
    profile: Profile | None = None
    trackers: Annotated[tuple[TrackerKind, ...], Field(max_length=4)] = ()
    """Files beside the lines on stdout, which the agents bring to S3: `logs/attempt-<n>/` of the run. JsonLines: every step as
    each rank saw it. The others: rank 0's curves for these tools, without a server; WandB and MLflow need an image with the Python
    package wandb or mlflow."""
    deepspeed: DeepSpeed | None = None
    deepspeed_config_map: ConfigMapKey | None = None

    def samples_at_once(self) -> int:
        """Of a rank. What `auto` stands for is known where the memory is, `memory_estimate.fitted`; it is at least this."""
        return self.micro_batch_size if isinstance(self.micro_batch_size, int) else 1

    def tokens_of_sample(self) -> int:
        """As above."""
        return self.sequence_length if isinstance(self.sequence_length, int) else SHORTEST_SEQUENCE

    def micro_steps(self) -> int:
        """Of an optimizer step, before `accumulation` changes their number."""
        usual = USUAL_BY_STEP if self.accumulation.mode is AccumulationMode.BY_STEP else 1
        return self.gradient_accumulation or usual

    def resolved(self) -> Self:
        """With the fields that `deepspeed` replaces."""
        if self.deepspeed is None:
            return self
        given = {
            "micro_batch_size": self.deepspeed.train_micro_batch_size_per_gpu,
            "gradient_accumulation": self.deepspeed.gradient_accumulation_steps,
            "gradient_clipping": self.deepspeed.gradient_clipping,
            "precision": self.deepspeed.precision(),
        }
        return self.model_copy(update={name: value for name, value in given.items() if value is not None})

    def lacks_data(self) -> bool:
        """Return whether a real model would train on the bundled sample text by default."""
        if self.data != Data():
            return False
        model = self.model
        if model.config or model.pretrained or model.preset not in (None, Preset.TINY):
            return True
        return model.architecture().parameters() > MAX_SAMPLE_MODEL_PARAMETERS

    def balance(self) -> float:
        """The factor of the balance loss."""
        if self.aux_loss_coefficient is not None:
            return self.aux_loss_coefficient
        return AUX_LOSS_COEFFICIENTS[self.model.preset or Preset.TINY]


FIXED_FIELDS = ("model", "sequenceLength", "seed")
"""Fields of `training` that never change in a job's life, as checkpoints fit one value of them (`ciuic_api.training.compatibility`), like
the paths of `data`; the others may change while it is suspended."""
