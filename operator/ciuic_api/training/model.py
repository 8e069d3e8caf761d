"""`training.model`: the architecture that is trained, by preset, by single sizes, or as transformers describes it.

Read by the trainer, the manifests and the CRD.
"""

import enum
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Any, NamedTuple

from pydantic import ConfigDict, Field, SerializerFunctionWrapHandler, model_serializer
from pydantic.alias_generators import to_camel

from ciuic_api.schema import Schema, bounded, cel, folder, rules


class ScoringFunc(enum.StrEnum):
    SIGMOID = "sigmoid"
    SOFTMAX = "softmax"


MODEL_TYPES = {ScoringFunc.SIGMOID: "deepseek_v3", ScoringFunc.SOFTMAX: "deepseek_v2"}
"""The Hugging Face `model_type` that implements each scoring_func method."""


@dataclass(frozen=True, kw_only=True)
class Architecture:
    """A DeepSeek model with nothing left open. The fields are those of Model, which says what they mean."""

    vocab_size: int
    hidden_size: int
    num_hidden_layers: int
    first_k_dense_replace: int
    num_attention_heads: int
    q_lora_rank: int
    kv_lora_rank: int
    qk_rope_head_dim: int
    qk_nope_head_dim: int
    v_head_dim: int
    intermediate_size: int
    moe_intermediate_size: int
    n_routed_experts: int
    n_shared_experts: int
    num_experts_per_tok: int
    n_group: int
    topk_group: int
    scoring_func: ScoringFunc
    routed_scaling_factor: float

    def parameters(self) -> int:
        """Trainable parameters, exactly as transformers builds them with untied embeddings and no attention bias."""
        dense, mixture = self._layer_parameters()
        layers = self.first_k_dense_replace * dense + (self.num_hidden_layers - self.first_k_dense_replace) * mixture
        return layers + 2 * self.vocab_size * self.hidden_size + self.hidden_size

    def flops_per_token(self, sequence_length: int) -> int:
        """Of forward and backward pass, without what is recomputed: six for each weight that a token meets, and attention over all
        of its sample."""
        dense, mixture = self._layer_parameters()
        unused = (self.n_routed_experts - self.num_experts_per_tok) * 3 * self.hidden_size * self.moe_intermediate_size
        weights = self.first_k_dense_replace * dense + (self.num_hidden_layers - self.first_k_dense_replace) * (
            mixture - unused
        )
        head = self.qk_rope_head_dim + self.qk_nope_head_dim + self.v_head_dim
        attention = self.num_hidden_layers * self.num_attention_heads * head * sequence_length
        return 6 * (weights + self.vocab_size * self.hidden_size + attention)

    def outline(self, expert_parallel: int = 1) -> "Outline":
        head = self.qk_rope_head_dim + self.qk_nope_head_dim
        attention = self.num_attention_heads * (3 * head + 3 * self.v_head_dim) + 4 * self.hidden_size
        expert = 3 * self.moe_intermediate_size
        mixture = self.num_experts_per_tok * (expert + self.hidden_size) + self.n_shared_experts * expert
        has_mixture, has_dense = self.num_hidden_layers > self.first_k_dense_replace, self.first_k_dense_replace > 0
        dense_parameters, mixture_parameters = self._layer_parameters()
        if expert_parallel > 1:
            experts = self.n_routed_experts * 3 * self.hidden_size * self.moe_intermediate_size
            mixture_parameters -= experts - experts // expert_parallel
            mixture += 2 * self.num_experts_per_tok * self.hidden_size  # tokens on their way to the experts and back
        return Outline(
            vocabulary_size=self.vocab_size,
            hidden_size=self.hidden_size,
            layers=self.num_hidden_layers,
            parameters=self.parameters(),
            layer_parameters=max(dense_parameters * has_dense, mixture_parameters * has_mixture),
            largest_weight=self.hidden_size
            * max(
                self.vocab_size,
                self.intermediate_size * has_dense,
                2 * self.moe_intermediate_size * self.n_routed_experts // expert_parallel * has_mixture,
            ),
            layer_outputs=attention + max(3 * self.intermediate_size * has_dense, mixture * has_mixture),
        )

    def _layer_parameters(self) -> tuple[int, int]:
        """Of a dense layer and of a mixture layer."""
        head = self.qk_rope_head_dim + self.qk_nope_head_dim
        width = self.hidden_size
        if self.q_lora_rank:
            query = width * self.q_lora_rank + self.q_lora_rank + self.q_lora_rank * self.num_attention_heads * head
        else:
            query = width * self.num_attention_heads * head
        key_value = width * (self.kv_lora_rank + self.qk_rope_head_dim) + self.kv_lora_rank
        key_value += self.kv_lora_rank * self.num_attention_heads * (self.qk_nope_head_dim + self.v_head_dim)
        attention = query + key_value + self.num_attention_heads * self.v_head_dim * width + 2 * width
        experts = (self.n_routed_experts + self.n_shared_experts) * 3 * width * self.moe_intermediate_size
        return attention + 3 * width * self.intermediate_size, attention + experts + self.n_routed_experts * width


class Preset(enum.StrEnum):
    TINY = "Tiny"
    DEEPSEEK_V2_LITE = "DeepSeek-V2-Lite"
    DEEPSEEK_V2 = "DeepSeek-V2"
    DEEPSEEK_V3 = "DeepSeek-V3"


_V3 = Architecture(
    vocab_size=129280,
    hidden_size=7168,
    num_hidden_layers=61,
    first_k_dense_replace=3,
    num_attention_heads=128,
    q_lora_rank=1536,
    kv_lora_rank=512,
    qk_rope_head_dim=64,
    qk_nope_head_dim=128,
    v_head_dim=128,
    intermediate_size=18432,
    moe_intermediate_size=2048,
    n_routed_experts=256,
    n_shared_experts=1,
    num_experts_per_tok=8,
    n_group=8,
    topk_group=4,
    scoring_func=ScoringFunc.SIGMOID,
    routed_scaling_factor=2.5,
)
_V2 = replace(
    _V3,
    vocab_size=102400,
    hidden_size=5120,
    num_hidden_layers=60,
    first_k_dense_replace=1,
    intermediate_size=12288,
    moe_intermediate_size=1536,
    n_routed_experts=160,
    n_shared_experts=2,
    num_experts_per_tok=6,
    topk_group=3,
    scoring_func=ScoringFunc.SOFTMAX,
    routed_scaling_factor=16.0,
)
PRESETS = {
    Preset.TINY: Architecture(
        vocab_size=1024,
        hidden_size=64,
        num_hidden_layers=3,
        first_k_dense_replace=1,
        num_attention_heads=4,
        q_lora_rank=32,
        kv_lora_rank=16,
        qk_rope_head_dim=8,
        qk_nope_head_dim=16,
        v_head_dim=16,
        intermediate_size=160,
        moe_intermediate_size=32,
        n_routed_experts=8,
        n_shared_experts=1,
        num_experts_per_tok=2,
        n_group=2,
        topk_group=1,
        scoring_func=ScoringFunc.SIGMOID,
        routed_scaling_factor=2.5,
    ),
    Preset.DEEPSEEK_V2_LITE: replace(
        _V2,
        hidden_size=2048,
        num_hidden_layers=27,
        num_attention_heads=16,
        q_lora_rank=0,
        intermediate_size=10944,
        moe_intermediate_size=1408,
        n_routed_experts=64,
        n_group=1,
        topk_group=1,
        routed_scaling_factor=1.0,
    ),
    Preset.DEEPSEEK_V2: _V2,
    Preset.DEEPSEEK_V3: _V3,
}
"""As published. Tiny is ours: it trains on two CPU cores."""
PRESET_SEQUENCE = 4096
"""Tokens of the samples that DeepSeek's models were trained with, before they learned longer ones."""
AUX_LOSS_COEFFICIENTS = {
    Preset.TINY: 0.0,
    Preset.DEEPSEEK_V2_LITE: 0.001,
    Preset.DEEPSEEK_V2: 0.003,
    Preset.DEEPSEEK_V3: 0.0001,
}
"""Of the balance loss that they were trained with."""
SIZES = tuple(asdict(_V3))
"""The fields of Model that a preset fills in."""


class Outline(NamedTuple):
    """What is known of every model before it is built."""

    vocabulary_size: int
    hidden_size: int
    layers: int
    parameters: int
    layer_parameters: int
    """Of the largest layer, as much of it as a rank gathers."""
    largest_weight: int
    """At most: the embedding, or what the routed experts of a layer have in one tensor."""
    layer_outputs: int
    """Numbers that the backward pass through a layer needs of its forward pass, for each token; about."""


_DENSE_OUTPUTS = 17
"""Times the hidden size: what is usual for layers without experts."""


class TransformersConfig(Schema):
    """A causal language model of transformers, in the names of its config.json; the few in which documents of one sample would
    see each other, or whose initial values the trainer does not know, are refused. Fields that are not listed here are passed
    on as they are; what is left out has transformers' default."""

    model_config = ConfigDict(
        alias_generator=None, extra="allow", json_schema_extra={"x-kubernetes-preserve-unknown-fields": True}
    )

    model_type: Annotated[str, Field(min_length=1, max_length=64)]
    """As in config.json: llama, qwen3, deepseek_v3 ..."""
    vocab_size: Annotated[int, bounded("training.model.config.vocab_size", 1, 4194304, "it is the tokenizer's")]
    """Rows of the embedding."""
    hidden_size: Annotated[int, bounded("training.model.config.hidden_size", 1, 1048576, "as in config.json")]
    """Width of the residual stream."""
    num_hidden_layers: Annotated[int, bounded("training.model.config.num_hidden_layers", 1, 512, "count the layers")]
    """Decoder layers."""

    @model_serializer(mode="wrap")
    def _with_nulls(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """In a config.json null is a value: `q_lora_rank: null` is not transformers' default of 1536."""
        nulls = {name: None for name, value in (self.model_extra or {}).items() if value is None}
        return {**handler(self), **nulls}


def size_in_cel(name: str, model: str = "self") -> str:
    """What is given, else what the preset has. `model`: where the fields of Model are."""
    field = to_camel(name)
    ours = ", ".join(f"'{preset}': {getattr(architecture, name)!r}" for preset, architecture in PRESETS.items())
    preset = f"(has({model}.preset) ? {model}.preset : '{Preset.TINY}')"
    return f"(has({model}.{field}) ? {model}.{field} : {{{ours}}}[{preset}])"


_DESCRIBED_TWICE = " || ".join(f"has(self.{to_camel(name)})" for name in ("preset", *SIZES))
_RULES = (
    cel(
        f"!has(self.config) || !({_DESCRIBED_TWICE})",
        "training.model.config describes the whole model; remove preset and the sizes beside it, or remove config",
    ),
    cel(
        "has(self.config) == has(self.parameters)",
        "training.model.parameters must be given with config, and only with it: presets are counted; add or remove it",
    ),
    cel(
        f"{size_in_cel('n_routed_experts')} % {size_in_cel('n_group')} == 0",
        "training.model.nRoutedExperts must be a multiple of nGroup; change one of the two",
    ),
    cel(
        f"{size_in_cel('topk_group')} <= {size_in_cel('n_group')}",
        "training.model.topkGroup must not exceed nGroup; lower topkGroup",
    ),
    cel(
        f"{size_in_cel('num_experts_per_tok')} * {size_in_cel('n_group')}"
        f" <= {size_in_cel('n_routed_experts')} * {size_in_cel('topk_group')}",
        "training.model.numExpertsPerTok must fit into the experts of topkGroup groups; lower numExpertsPerTok",
    ),
    cel(
        f"{size_in_cel('n_routed_experts')} >= 2 * {size_in_cel('n_group')}",
        "training.model.nRoutedExperts must be at least twice nGroup; lower nGroup",
    ),
    cel(
        "!has(self.qkRopeHeadDim) || self.qkRopeHeadDim % 2 == 0",
        "training.model.qkRopeHeadDim must be even: positions rotate pairs; add or take one",
    ),
    cel(
        f"{size_in_cel('first_k_dense_replace')} <= {size_in_cel('num_hidden_layers')}",
        "training.model.firstKDenseReplace must not exceed numHiddenLayers; lower firstKDenseReplace",
    ),
)


def _explained(schema: dict[str, Any]) -> None:
    """The rules, and behind each size what the presets have: `kubectl explain` shows it."""
    schema |= rules(*_RULES)
    for name in SIZES:
        having = ", ".join(f"{preset} {getattr(architecture, name)}" for preset, architecture in PRESETS.items())
        schema["properties"][to_camel(name)]["description"] += f" Presets: {having}."


class Model(Schema):
    """What is trained. Name a preset, and give beside it the sizes that shall be others: each one given wins, each one left out
    is the preset's. Or give `config`, for any other causal language model."""

    model_config = ConfigDict(json_schema_extra=_explained)

    preset: Preset | None = None
    """A DeepSeek model with the sizes that were published: latent attention, mixture of experts. Absent: Tiny, which trains on two
    CPU cores."""
    vocab_size: Annotated[int | None, bounded("training.model.vocabSize", 256, 4194304, "see presets")] = None
    """Rows of the embedding; at least the vocabulary of the data's tokenizer."""
    hidden_size: Annotated[int | None, bounded("training.model.hiddenSize", 8, 65536, "see presets")] = None
    """Width of the residual stream."""
    num_hidden_layers: Annotated[int | None, bounded("training.model.numHiddenLayers", 1, 512, "see presets")] = None
    """Decoder layers, dense and mixture together."""
    first_k_dense_replace: Annotated[
        int | None, bounded("training.model.firstKDenseReplace", 0, 512, "see presets")
    ] = None
    """The first layers that have a dense feed-forward block instead of experts."""
    num_attention_heads: Annotated[int | None, bounded("training.model.numAttentionHeads", 1, 1024, "see presets")] = (
        None
    )
    """Heads of each attention block."""
    q_lora_rank: Annotated[int | None, bounded("training.model.qLoraRank", 0, 65536, "0 means no low rank")] = None
    """Low rank of the query projection; 0: a full projection."""
    kv_lora_rank: Annotated[int | None, bounded("training.model.kvLoraRank", 1, 65536, "see presets")] = None
    """Low rank that keys and values are compressed to."""
    qk_rope_head_dim: Annotated[int | None, bounded("training.model.qkRopeHeadDim", 2, 1024, "see presets")] = None
    """Part of a head that carries the rotary position."""
    qk_nope_head_dim: Annotated[int | None, bounded("training.model.qkNopeHeadDim", 1, 1024, "see presets")] = None
    """Part of a head without position."""
    v_head_dim: Annotated[int | None, bounded("training.model.vHeadDim", 1, 1024, "see presets")] = None
    """Width of a head's value."""
    intermediate_size: Annotated[int | None, bounded("training.model.intermediateSize", 1, 1048576, "see presets")] = (
        None
    )
    """Inner width of a dense feed-forward block."""
    moe_intermediate_size: Annotated[
        int | None, bounded("training.model.moeIntermediateSize", 1, 1048576, "see presets")
    ] = None
    """Inner width of one expert."""
    n_routed_experts: Annotated[int | None, bounded("training.model.nRoutedExperts", 2, 4096, "see presets")] = None
    """Experts of a mixture layer that the router chooses from."""
    n_shared_experts: Annotated[int | None, bounded("training.model.nSharedExperts", 1, 64, "see presets")] = None
    """Experts of a mixture layer that every token uses."""
    num_experts_per_tok: Annotated[int | None, bounded("training.model.numExpertsPerTok", 1, 64, "see presets")] = None
    """Routed experts that a token uses."""
    n_group: Annotated[int | None, bounded("training.model.nGroup", 1, 256, "see presets")] = None
    """Groups that the routed experts are divided into."""
    topk_group: Annotated[int | None, bounded("training.model.topkGroup", 1, 256, "see presets")] = None
    """Groups of experts that a token may use."""
    scoring_func: ScoringFunc | None = None
    """`sigmoid`, as in DeepSeek-V3: a bias, moved by biasUpdateRate, keeps the experts evenly used. `softmax`, as in DeepSeek-V2:
    only training.auxLossCoefficient keeps them so."""
    routed_scaling_factor: Annotated[
        float | None, bounded("training.model.routedScalingFactor", 0.01, 1000, "see presets")
    ] = None
    """Factor on what the routed experts add."""
    bias_update_rate: Annotated[float, bounded("training.model.biasUpdateRate", 0, 1, "0 turns it off")] = 0.001
    """Step of the router bias towards balanced experts after each optimizer step (aux-loss-free balancing), where the router has
    one: with `sigmoid` scoring_func, and with a config of model_type deepseek_v3."""
    config: TransformersConfig | None = None
    parameters: Annotated[
        int | None, bounded("training.model.parameters", 1, 10**13, "the trainer's first log line has the exact number")
    ] = None
    """With config: how many the model has, or a little more. The memory for checkpoints is sized by it."""

    pretrained: Annotated[str | None, folder("training.model.pretrained")] = None
    """Directory with config.json and safetensors files in Hugging Face format. Training starts from these weights. The model type
    and sizes must match config.json; other fields in `config`, such as rope_theta, override it. Use a directory that is mounted
    with podTemplate, or `s3://bucket/prefix`, which is read with the endpoint, region and credentials of `checkpoint`."""

    def architecture(self) -> Architecture:
        """Of a model without `config`."""
        given = {name: value for name in SIZES if (value := getattr(self, name)) is not None}
        return replace(PRESETS[self.preset or Preset.TINY], **given)

    def longest_sequence(self) -> int:
        """Tokens that a sample has at most where nobody says how many."""
        given = (self.config.model_extra or {}).get("max_position_embeddings") if self.config is not None else None
        return given if isinstance(given, int) else PRESET_SEQUENCE

    def outline(self, expert_parallel: int = 1) -> Outline:
        """`expert_parallel`: ranks that share the experts of a layer."""
        if self.config is None or self.parameters is None:
            return self.architecture().outline(expert_parallel)
        config = self.config
        embeddings = config.vocab_size * config.hidden_size  # those of the head may be the same
        layer_parameters = max(0, self.parameters - embeddings) // config.num_hidden_layers
        return Outline(
            vocabulary_size=config.vocab_size,
            hidden_size=config.hidden_size,
            layers=config.num_hidden_layers,
            parameters=self.parameters,
            layer_parameters=layer_parameters,
            largest_weight=max(embeddings, layer_parameters),
            layer_outputs=_DENSE_OUTPUTS * config.hidden_size,
        )
