"""`training.model`: the architecture that is trained, by preset, by single sizes, or as transformers describes it.

Read by the trainer, the manifests and the CRD.
"""

import enum
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Any, NamedTuple

from pydantic import ConfigDict, Field, SerializerFunctionWrapHandler, model_serializer
from pydantic.alias_generators import to_camel

from ciuic_api.schema import Schema, bounded, cel, folder, rules


class Routing(enum.StrEnum):
    SIGMOID = "Sigmoid"
    SOFTMAX = "Softmax"


MODEL_TYPES = {Routing.SIGMOID: "deepseek_v3", Routing.SOFTMAX: "deepseek_v2"}
"""The Hugging Face `model_type` that implements each routing method."""


@dataclass(frozen=True, kw_only=True)
class Architecture:
    """A DeepSeek model with nothing left open. The fields are those of Model, which says what they mean."""

    vocabulary_size: int
    hidden_size: int
    layers: int
    dense_layers: int
    attention_heads: int
    query_rank: int
    key_value_rank: int
    query_rope_size: int
    query_nope_size: int
    value_size: int
    dense_size: int
    expert_size: int
    routed_experts: int
    shared_experts: int
    experts_per_token: int
    expert_groups: int
    top_groups: int
    routing: Routing
    routed_scale: float

    def parameters(self) -> int:
        """Trainable parameters, exactly as transformers builds them with untied embeddings and no attention bias."""
        dense, mixture = self._layer_parameters()
        layers = self.dense_layers * dense + (self.layers - self.dense_layers) * mixture
        return layers + 2 * self.vocabulary_size * self.hidden_size + self.hidden_size

    def flops_per_token(self, sequence_length: int) -> int:
        """Of forward and backward pass, without what is recomputed: six for each weight that a token meets, and attention over all
        of its sample."""
        dense, mixture = self._layer_parameters()
        unused = (self.routed_experts - self.experts_per_token) * 3 * self.hidden_size * self.expert_size
        weights = self.dense_layers * dense + (self.layers - self.dense_layers) * (mixture - unused)
        head = self.query_rope_size + self.query_nope_size + self.value_size
        attention = self.layers * self.attention_heads * head * sequence_length
        return 6 * (weights + self.vocabulary_size * self.hidden_size + attention)

    def outline(self, expert_parallel: int = 1) -> "Outline":
        head = self.query_rope_size + self.query_nope_size
        attention = self.attention_heads * (3 * head + 3 * self.value_size) + 4 * self.hidden_size
        expert = 3 * self.expert_size
        mixture = self.experts_per_token * (expert + self.hidden_size) + self.shared_experts * expert
        has_mixture, has_dense = self.layers > self.dense_layers, self.dense_layers > 0
        dense_parameters, mixture_parameters = self._layer_parameters()
        if expert_parallel > 1:
            experts = self.routed_experts * 3 * self.hidden_size * self.expert_size
            mixture_parameters -= experts - experts // expert_parallel
            mixture += 2 * self.experts_per_token * self.hidden_size  # tokens on their way to the experts and back
        return Outline(
            vocabulary_size=self.vocabulary_size,
            hidden_size=self.hidden_size,
            layers=self.layers,
            parameters=self.parameters(),
            layer_parameters=max(dense_parameters * has_dense, mixture_parameters * has_mixture),
            largest_weight=self.hidden_size
            * max(
                self.vocabulary_size,
                self.dense_size * has_dense,
                2 * self.expert_size * self.routed_experts // expert_parallel * has_mixture,
            ),
            layer_outputs=attention + max(3 * self.dense_size * has_dense, mixture * has_mixture),
        )

    def _layer_parameters(self) -> tuple[int, int]:
        """Of a dense layer and of a mixture layer."""
        head = self.query_rope_size + self.query_nope_size
        width = self.hidden_size
        if self.query_rank:
            query = width * self.query_rank + self.query_rank + self.query_rank * self.attention_heads * head
        else:
            query = width * self.attention_heads * head
        key_value = width * (self.key_value_rank + self.query_rope_size) + self.key_value_rank
        key_value += self.key_value_rank * self.attention_heads * (self.query_nope_size + self.value_size)
        attention = query + key_value + self.attention_heads * self.value_size * width + 2 * width
        experts = (self.routed_experts + self.shared_experts) * 3 * width * self.expert_size
        return attention + 3 * width * self.dense_size, attention + experts + self.routed_experts * width


class Preset(enum.StrEnum):
    TINY = "Tiny"
    DEEPSEEK_V2_LITE = "DeepSeek-V2-Lite"
    DEEPSEEK_V2 = "DeepSeek-V2"
    DEEPSEEK_V3 = "DeepSeek-V3"


_V3 = Architecture(
    vocabulary_size=129280,
    hidden_size=7168,
    layers=61,
    dense_layers=3,
    attention_heads=128,
    query_rank=1536,
    key_value_rank=512,
    query_rope_size=64,
    query_nope_size=128,
    value_size=128,
    dense_size=18432,
    expert_size=2048,
    routed_experts=256,
    shared_experts=1,
    experts_per_token=8,
    expert_groups=8,
    top_groups=4,
    routing=Routing.SIGMOID,
    routed_scale=2.5,
)
_V2 = replace(
    _V3,
    vocabulary_size=102400,
    hidden_size=5120,
    layers=60,
    dense_layers=1,
    dense_size=12288,
    expert_size=1536,
    routed_experts=160,
    shared_experts=2,
    experts_per_token=6,
    top_groups=3,
    routing=Routing.SOFTMAX,
    routed_scale=16.0,
)
PRESETS = {
    Preset.TINY: Architecture(
        vocabulary_size=1024,
        hidden_size=64,
        layers=3,
        dense_layers=1,
        attention_heads=4,
        query_rank=32,
        key_value_rank=16,
        query_rope_size=8,
        query_nope_size=16,
        value_size=16,
        dense_size=160,
        expert_size=32,
        routed_experts=8,
        shared_experts=1,
        experts_per_token=2,
        expert_groups=2,
        top_groups=1,
        routing=Routing.SIGMOID,
        routed_scale=2.5,
    ),
    Preset.DEEPSEEK_V2_LITE: replace(
        _V2,
        hidden_size=2048,
        layers=27,
        attention_heads=16,
        query_rank=0,
        dense_size=10944,
        expert_size=1408,
        routed_experts=64,
        expert_groups=1,
        top_groups=1,
        routed_scale=1.0,
    ),
    Preset.DEEPSEEK_V2: _V2,
    Preset.DEEPSEEK_V3: _V3,
}
"""As published. Tiny is ours: it trains on two CPU cores."""
PRESET_SEQUENCE = 4096
"""Tokens of the samples that DeepSeek's models were trained with, before they learned longer ones."""
BALANCE_FACTORS = {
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
        f"{size_in_cel('routed_experts')} % {size_in_cel('expert_groups')} == 0",
        "training.model.routedExperts must be a multiple of expertGroups; change one of the two",
    ),
    cel(
        f"{size_in_cel('top_groups')} <= {size_in_cel('expert_groups')}",
        "training.model.topGroups must not exceed expertGroups; lower topGroups",
    ),
    cel(
        f"{size_in_cel('experts_per_token')} * {size_in_cel('expert_groups')}"
        f" <= {size_in_cel('routed_experts')} * {size_in_cel('top_groups')}",
        "training.model.expertsPerToken must fit into the experts of topGroups groups; lower expertsPerToken",
    ),
    cel(
        f"{size_in_cel('routed_experts')} >= 2 * {size_in_cel('expert_groups')}",
        "training.model.routedExperts must be at least twice expertGroups; lower expertGroups",
    ),
    cel(
        "!has(self.queryRopeSize) || self.queryRopeSize % 2 == 0",
        "training.model.queryRopeSize must be even: positions rotate pairs; add or take one",
    ),
    cel(
        f"{size_in_cel('dense_layers')} <= {size_in_cel('layers')}",
        "training.model.denseLayers must not exceed layers; lower denseLayers",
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
    vocabulary_size: Annotated[int | None, bounded("training.model.vocabularySize", 256, 4194304, "see presets")] = None
    """Rows of the embedding; at least the vocabulary of the data's tokenizer."""
    hidden_size: Annotated[int | None, bounded("training.model.hiddenSize", 8, 65536, "see presets")] = None
    """Width of the residual stream."""
    layers: Annotated[int | None, bounded("training.model.layers", 1, 512, "see presets")] = None
    """Decoder layers, dense and mixture together."""
    dense_layers: Annotated[int | None, bounded("training.model.denseLayers", 0, 512, "see presets")] = None
    """The first layers that have a dense feed-forward block instead of experts."""
    attention_heads: Annotated[int | None, bounded("training.model.attentionHeads", 1, 1024, "see presets")] = None
    """Heads of each attention block."""
    query_rank: Annotated[int | None, bounded("training.model.queryRank", 0, 65536, "0 means no low rank")] = None
    """Low rank of the query projection; 0: a full projection."""
    key_value_rank: Annotated[int | None, bounded("training.model.keyValueRank", 1, 65536, "see presets")] = None
    """Low rank that keys and values are compressed to."""
    query_rope_size: Annotated[int | None, bounded("training.model.queryRopeSize", 2, 1024, "see presets")] = None
    """Part of a head that carries the rotary position."""
    query_nope_size: Annotated[int | None, bounded("training.model.queryNopeSize", 1, 1024, "see presets")] = None
    """Part of a head without position."""
    value_size: Annotated[int | None, bounded("training.model.valueSize", 1, 1024, "see presets")] = None
    """Width of a head's value."""
    dense_size: Annotated[int | None, bounded("training.model.denseSize", 1, 1048576, "see presets")] = None
    """Inner width of a dense feed-forward block."""
    expert_size: Annotated[int | None, bounded("training.model.expertSize", 1, 1048576, "see presets")] = None
    """Inner width of one expert."""
    routed_experts: Annotated[int | None, bounded("training.model.routedExperts", 2, 4096, "see presets")] = None
    """Experts of a mixture layer that the router chooses from."""
    shared_experts: Annotated[int | None, bounded("training.model.sharedExperts", 1, 64, "see presets")] = None
    """Experts of a mixture layer that every token uses."""
    experts_per_token: Annotated[int | None, bounded("training.model.expertsPerToken", 1, 64, "see presets")] = None
    """Routed experts that a token uses."""
    expert_groups: Annotated[int | None, bounded("training.model.expertGroups", 1, 256, "see presets")] = None
    """Groups that the routed experts are divided into."""
    top_groups: Annotated[int | None, bounded("training.model.topGroups", 1, 256, "see presets")] = None
    """Groups of experts that a token may use."""
    routing: Routing | None = None
    """`Sigmoid`, as in DeepSeek-V3: a bias, moved by biasUpdateRate, keeps the experts evenly used. `Softmax`, as in DeepSeek-V2:
    only training.balanceFactor keeps them so."""
    routed_scale: Annotated[float | None, bounded("training.model.routedScale", 0.01, 1000, "see presets")] = None
    """Factor on what the routed experts add."""
    bias_update_rate: Annotated[float, bounded("training.model.biasUpdateRate", 0, 1, "0 turns it off")] = 0.001
    """Step of the router bias towards balanced experts after each optimizer step (aux-loss-free balancing), where the router has
    one: with `Sigmoid` routing, and with a config of model_type deepseek_v3."""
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
