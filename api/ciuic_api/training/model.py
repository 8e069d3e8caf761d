"""Models for `training.model`, which selects a pretrained model, a DeepSeek preset or a Hugging Face configuration."""

import enum
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Any, NamedTuple, Self

from pydantic import ConfigDict, Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from ciuic_api.schema import Schema, bounded, cel, checked, find_range_errors, with_rules


class ScoringFunc(enum.StrEnum):
    SIGMOID = "sigmoid"
    SOFTMAX = "softmax"


MODEL_TYPES = {ScoringFunc.SIGMOID: "deepseek_v3", ScoringFunc.SOFTMAX: "deepseek_v2"}
"""The Hugging Face `model_type` that implements each router scoring function."""


@dataclass(frozen=True, kw_only=True)
class Architecture:
    """The fully resolved sizes of a DeepSeek model, named as in its Hugging Face config.json."""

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

    def check(self) -> None:
        """Raise ValueError if the sizes do not fit together."""
        group_size, ungrouped = divmod(self.n_routed_experts, self.n_group)
        limits = {
            "topk_group": self.n_group,
            "num_experts_per_tok": group_size * self.topk_group,
            "first_k_dense_replace": self.num_hidden_layers,
        }
        if ungrouped or group_size < 2:
            raise ValueError(
                f"config.n_routed_experts is {self.n_routed_experts}, which does not give n_group = {self.n_group}"
                " equal groups of at least 2 experts; change one of the two"
            )
        if self.qk_rope_head_dim % 2:
            raise ValueError(f"config.qk_rope_head_dim is {self.qk_rope_head_dim}; set it to an even number")
        for name, limit in limits.items():
            if (size := getattr(self, name)) > limit:
                raise ValueError(f"config.{name} is {size}, but the other sizes allow at most {limit}; lower it")

    def parameters(self) -> int:
        """Count the trainable parameters as transformers builds them, with untied embeddings and no attention bias."""
        dense, mixture = self._layer_parameters()
        layers = self.first_k_dense_replace * dense + (self.num_hidden_layers - self.first_k_dense_replace) * mixture
        return layers + 2 * self.vocab_size * self.hidden_size + self.hidden_size

    def sum_adapted_features(self) -> int:
        """Sum the input and output features of all linear layers that can have a LoRA adapter."""
        head = 2 * self.qk_nope_head_dim + self.qk_rope_head_dim + 2 * self.v_head_dim
        latent = 2 * (self.q_lora_rank + self.kv_lora_rank) + self.qk_rope_head_dim
        layer = 6 * self.hidden_size + self.num_attention_heads * head + latent
        shared_experts = (self.num_hidden_layers - self.first_k_dense_replace) * self.n_shared_experts
        inner = self.first_k_dense_replace * self.intermediate_size + shared_experts * self.moe_intermediate_size
        return self.num_hidden_layers * layer + 3 * inner

    def dimensions(self, expert_parallel: int = 1) -> "ModelDimensions":
        """Return the model dimensions that determine the memory use of a rank."""
        head = self.qk_rope_head_dim + self.qk_nope_head_dim
        attention = self.num_attention_heads * (3 * head + 3 * self.v_head_dim) + 4 * self.hidden_size
        expert = 3 * self.moe_intermediate_size
        mixture = self.num_experts_per_tok * (expert + self.hidden_size) + self.n_shared_experts * expert
        has_mixture = self.num_hidden_layers > self.first_k_dense_replace
        has_dense = self.first_k_dense_replace > 0
        dense_parameters, mixture_parameters = self._layer_parameters()
        mixture_layers = self.num_hidden_layers - self.first_k_dense_replace
        experts = self.n_routed_experts * 3 * self.hidden_size * self.moe_intermediate_size
        if expert_parallel > 1:
            mixture_parameters -= experts - experts // expert_parallel
            mixture += 2 * self.num_experts_per_tok * self.hidden_size  # Buffers for all-to-all token dispatch.
        feed_forward = max(3 * self.intermediate_size * has_dense, mixture * has_mixture)
        latent = self.q_lora_rank + self.kv_lora_rank + self.num_attention_heads * self.v_head_dim
        inner = max(
            self.intermediate_size * has_dense, self.n_shared_experts * self.moe_intermediate_size * has_mixture
        )
        return ModelDimensions(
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
            # The factor covers the intermediate results and the gradients.
            layer_activations=2 * (attention + feed_forward),
            layer_gradients=0,
            query_size=self.num_attention_heads * self.v_head_dim,
            linear_inputs=4 * self.hidden_size + latent + inner,
            linear_parameters=self.parameters() - 2 * self.vocab_size * self.hidden_size - mixture_layers * experts,
        )

    def _layer_parameters(self) -> tuple[int, int]:
        """Return the parameter counts of one dense layer and one mixture-of-experts layer."""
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
"""The published DeepSeek architectures, and a Tiny test model that trains on two CPU cores."""
PRESET_SEQUENCE_LENGTH = 4096
"""The sequence length that DeepSeek models were pretrained with, before context extension."""
AUX_LOSS_COEFFICIENTS = {
    Preset.TINY: 0.0,
    Preset.DEEPSEEK_V2_LITE: 0.001,
    Preset.DEEPSEEK_V2: 0.003,
    Preset.DEEPSEEK_V3: 0.0001,
}
"""The load-balancing loss coefficient that each preset was trained with."""
INITIALIZER_RANGES = dict.fromkeys(Preset, 0.006) | {Preset.TINY: 0.02}
"""The standard deviation of each preset's initial weights. The DeepSeek-V2 and V3 papers both use 0.006."""
DEFAULT_BIAS_UPDATE_RATE = 0.001
SIZES = tuple(asdict(_V3))
"""The fields of `config` that can change a preset."""
MAX_SIZE = 2**22


def _parse_size(name: str, value: Any) -> Any:
    """Convert a field of `config` to an attribute of `Architecture`. Raises ValueError."""
    if name not in SIZES:
        raise ValueError(f"config.{name:.60} cannot change a preset; remove preset, or use only {', '.join(SIZES)}")
    problem = f"config.{name} is {value!r:.60}; set it to"
    if name == "scoring_func":
        if value not in list(ScoringFunc):
            raise ValueError(f"{problem} sigmoid or softmax")
        return ScoringFunc(value)
    if name == "routed_scaling_factor":
        if type(value) not in (int, float) or not 0 < value <= MAX_SIZE:
            raise ValueError(f"{problem} a positive number")
        return float(value)
    if name == "q_lora_rank" and value is None:
        return 0
    lowest = 0 if name in ("q_lora_rank", "first_k_dense_replace") else 1
    if type(value) is not int or not lowest <= value <= MAX_SIZE:
        raise ValueError(f"{problem} an integer from {lowest} to {MAX_SIZE}")
    return value


class ModelDimensions(NamedTuple):
    """The dimensions of a model that are known without building it."""

    vocabulary_size: int
    hidden_size: int
    layers: int
    parameters: int
    layer_parameters: int
    """The number of parameters that one rank gathers for the largest layer."""
    largest_weight: int
    """An upper bound for the elements in one weight tensor: the embedding, or the stacked routed experts of a layer."""
    layer_activations: int
    """The approximate number of activation values per token that one layer saves for the backward pass."""
    layer_gradients: int
    """The values per token that the backward pass of a layer needs in addition."""
    query_size: int
    """The values per token in the output of all attention heads."""
    linear_inputs: int
    """The values per token that the linear layers of one layer read together, without routed experts."""
    linear_parameters: int
    """The approximate number of parameters in the decoder's linear layers, without routed experts."""


MAX_PARAMETERS = 10**13
_UNKNOWN_LAYER_FACTOR = 34
"""A layer of an unknown type is assumed to save at least this multiple of the hidden size for each token."""


class TransformersConfig(Schema):
    """The config.json of a Hugging Face causal language model. Fields that are not listed here are passed through, and
    unset fields use the transformers defaults. With `pretrained` or `preset`, list only the fields that you want to
    change. Of a preset, you can change the sizes and scoring_func. A model is rejected if the trainer cannot isolate
    packed documents in it or cannot initialize its weights."""

    model_config = ConfigDict(
        alias_generator=None, extra="allow", json_schema_extra={"x-kubernetes-preserve-unknown-fields": True}
    )

    model_type: Annotated[str | None, Field(min_length=1, max_length=64)] = None
    """The Hugging Face model type, such as llama, qwen3 or deepseek_v3."""
    vocab_size: Annotated[int | None, bounded(1, 4194304)] = None
    """The vocabulary size of the model."""
    hidden_size: Annotated[int | None, bounded(1, 1048576)] = None
    """The dimension of the hidden states."""
    num_hidden_layers: Annotated[int | None, bounded(1, 512)] = None
    """The number of decoder layers."""

    def get_size(self, *names: str) -> int:
        """Return the value of the first of these passed-through fields that is a positive integer, or 0."""
        values = ((self.model_extra or {}).get(name) for name in names)
        return next((value for value in values if isinstance(value, int) and value > 0), 0)

    def count_expert_parameters(self) -> int:
        """Return the number of parameters in the routed experts of one layer, or 0 if the fields do not give it."""
        experts = self.get_size("n_routed_experts", "num_experts", "num_local_experts")
        return experts * 3 * (self.hidden_size or 0) * self.get_size("moe_intermediate_size", "intermediate_size")

    def count_parameters(self) -> int | None:
        """Count the parameters of a Llama, Mistral or Qwen model.

        Returns None for other models, or if a size is not stated.
        """
        fields = self.model_extra or {}
        width = self.hidden_size
        heads = self.get_size("num_attention_heads")
        shared_heads = self.get_size("num_key_value_heads")
        if not (self.vocab_size and width and self.num_hidden_layers and heads and shared_heads):
            return None
        head = self.get_size("head_dim")
        mlp = 3 * width * self.get_size("intermediate_size")
        vectors = 2 * width
        match self.model_type:
            case "llama" | "mistral":
                head = head or width // heads
            case "qwen2":
                head = head or width // heads
                vectors += (heads + 2 * shared_heads) * head
            case "qwen3":
                vectors += 2 * head
            case "qwen3_moe" if self.get_size("moe_intermediate_size"):
                vectors += 2 * head
                mlp = self.count_expert_parameters() + width * self.get_size("num_experts", "num_local_experts")
            case _:
                return None
        if not (head and mlp) or fields.get("attention_bias") or fields.get("mlp_bias"):
            return None
        layer = 2 * width * head * (heads + shared_heads) + mlp + vectors
        embeddings = 1 if fields.get("tie_word_embeddings") else 2
        parameters = self.num_hidden_layers * layer + embeddings * self.vocab_size * width + width
        return parameters if parameters <= MAX_PARAMETERS else None

    def sum_adapted_features(self) -> int:
        """Sum the input and output features of the layers that can have an adapter, if `count_parameters` works."""
        assert self.hidden_size and self.num_hidden_layers
        heads = self.get_size("num_attention_heads")
        head = self.get_size("head_dim") or self.hidden_size // heads
        layer = 4 * self.hidden_size + 2 * head * (heads + self.get_size("num_key_value_heads"))
        if not self.count_expert_parameters():
            layer += 3 * (self.hidden_size + self.get_size("intermediate_size"))
        return self.num_hidden_layers * layer

    def count_layer_values(self) -> tuple[int, int, int, int]:
        """Return `layer_activations`, `layer_gradients`, `query_size` and `linear_inputs` of `ModelDimensions`.

        They follow the layers of Llama and Qwen. An fp32 value counts twice.
        """
        assert self.hidden_size
        width = self.hidden_size
        heads = self.get_size("num_attention_heads") or 1
        head = self.get_size("head_dim") or width // heads
        queries = heads * head
        keys = (self.get_size("num_key_value_heads") or heads) * head
        inner = self.get_size("intermediate_size") or 4 * width

        norms = 2 * 4 * width  # Each saves its input in fp32, and its output before and after the scale.
        attention = 2 * (queries + keys)  # The queries, the keys, the values and the output.
        if self.model_type in ("qwen3", "qwen3_moe"):  # They also normalize the queries and the keys.
            attention += 3 * (queries + keys)
        feed_forward = 4 * inner  # The two projections, the activation function and the product.
        if self.count_expert_parameters():
            expert = 4 * self.get_size("moe_intermediate_size", "intermediate_size") + 4 * width
            feed_forward = max(feed_forward, self.get_size("num_experts_per_tok") * expert)
        activations = norms + attention + feed_forward
        if not self.count_parameters():
            activations = max(activations, _UNKNOWN_LAYER_FACTOR * width)
        return activations, feed_forward // 2, queries, 5 * width + queries + inner

    @model_serializer(mode="wrap")
    def _with_nulls(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Serialize the config with its null values, because `q_lora_rank: null`, for example, differs from the default
        of 1536."""
        nulls = {name: None for name, value in (self.model_extra or {}).items() if value is None}
        return {**handler(self), **nulls}


REQUIRED_CONFIG_FIELDS = ("model_type", "vocab_size", "hidden_size", "num_hidden_layers")
"""The fields that `config` must have unless they come from a pretrained model or a preset."""
CONFIG_INCOMPLETE = (
    "training.model.config needs model_type, vocab_size, hidden_size and num_hidden_layers;"
    " add them, or set training.model.pretrained or preset"
)
MODELSCOPE_SCHEME = "modelscope://"
HUB_ID_PATTERN = "[A-Za-z0-9][A-Za-z0-9._-]*(/[A-Za-z0-9_][A-Za-z0-9._-]*)?"
_RULES = (
    cel(
        "!has(self.config) || has(self.pretrained) || has(self.preset) || "
        + " && ".join(f"has(self.config.{name})" for name in REQUIRED_CONFIG_FIELDS),
        CONFIG_INCOMPLETE,
    ),
    cel(
        "!has(self.revision) || has(self.pretrained) && !self.pretrained.startsWith('/')"
        " && !self.pretrained.startsWith('s3://')",
        "training.model.revision applies only if pretrained is a Hugging Face or ModelScope model ID; remove it",
    ),
    cel(
        "!has(self.trustRemoteCode) || !self.trustRemoteCode || has(self.pretrained)",
        "training.model.trustRemoteCode has no effect without pretrained; remove it",
    ),
)


class Model(Schema):
    """The model to train. To fine-tune a model, set only `pretrained`. To train from scratch, choose a DeepSeek preset
    and optionally change its sizes in `config`. For any other causal language model, set only `config`."""

    model_config = with_rules(*_RULES)

    preset: Preset | None = None
    """A published DeepSeek architecture, with multi-head latent attention and mixture-of-experts (MoE) layers. Defaults
    to Tiny, a test model that trains on two CPU cores."""
    bias_update_rate: Annotated[float | None, bounded(0, 1)] = None
    """The amount by which the router bias is adjusted after each optimizer step (auxiliary-loss-free load balancing).
    It applies to routers that have such a bias, as in DeepSeek-V3 and later. Defaults to 0.001 when training from
    scratch. A pretrained model keeps its published bias by default."""
    config: TransformersConfig | None = None
    pretrained: Annotated[
        str | None,
        checked(
            f"(self.startsWith('/') || self.startsWith('s3://') || self.matches('^{HUB_ID_PATTERN}$'))"
            f" || self.matches('^{MODELSCOPE_SCHEME}{HUB_ID_PATTERN}$')",
            "training.model.pretrained must be a Hugging Face model ID, such as Qwen/Qwen3-8B, a ModelScope ID, such"
            " as modelscope://Qwen/Qwen3-8B, a directory in the pod,"
            " such as /models/x, or an S3 URI, such as s3://bucket/x; change it to one of these",
            min_length=1,
            max_length=1024,
        ),
    ] = None
    """The model to start from: a Hugging Face model ID, `modelscope://owner/name`, a directory that is mounted with
    podTemplate, or `s3://bucket/prefix`. With `lora`, it may also be an adapter in the format of peft.
    The architecture comes from its config.json; fields in `config`, such as rope_theta, override it. The weights must
    be safetensors files in BF16, FP16, FP32, or block-scaled FP8 or FP4. Downloads use HF_ENDPOINT and HF_TOKEN from
    the container's environment. S3 is read with the endpoint, region and credentials of `checkpoint`."""
    revision: Annotated[str | None, Field(min_length=1, max_length=256)] = None
    """The branch, tag or commit of a model ID. Defaults to main, or to master on ModelScope. The commit is stored in
    each checkpoint, so restarts and exports use the same files even if the branch moves."""
    trust_remote_code: bool = False
    """If true, Python files that come with the pretrained model may run in the training pods. They are needed only if
    transformers does not implement the model or its tokenizer. Review the code and set `revision` first."""

    _parameters: int | None = None
    _trainable_parameters: int | None = None

    @model_validator(mode="after")
    def _check_sizes(self) -> Self:
        if self.preset is not None:
            self.architecture().check()
        return self

    def with_counts(self, parameters: int, trainable: int | None = None) -> Self:
        """Return a copy with the numbers of parameters that were counted in the built model.

        They are not part of the spec.
        """
        counted = self.model_copy()
        counted._parameters = parameters
        counted._trainable_parameters = trainable
        return counted

    @property
    def trainable_parameters(self) -> int | None:
        return self._trainable_parameters

    def with_stored_config(self, stored: dict[str, Any]) -> "Model":
        """Return a model with the sizes in a config.json, for estimates.

        Raises ValueError if they are missing or invalid.
        """
        fields: dict[str, Any] = {"config": stored}
        for scoring, model_type in MODEL_TYPES.items():
            if stored.get("model_type") == model_type:
                sizes: dict[str, Any] = {"q_lora_rank": 0, "n_group": 1, "topk_group": 1}
                sizes |= {name: stored[name] for name in SIZES if stored.get(name) is not None}
                sizes["scoring_func"] = scoring
                if missing := set(SIZES) - sizes.keys():
                    raise ValueError(f"config.json has no {min(missing)}")
                fields = {"preset": self.preset or Preset.DEEPSEEK_V3, "config": sizes}
        model = Model.model_validate(dict(self) | fields)
        if errors := list(find_range_errors(model, "training.model")):
            raise ValueError(errors[0])
        return model

    def get_bias_update_rate(self) -> float:
        if self.bias_update_rate is not None:
            return self.bias_update_rate
        return DEFAULT_BIAS_UPDATE_RATE if self.pretrained is None else 0.0

    def get_preset(self) -> Preset | None:
        """Return the preset that describes the model, or None if `config` or the pretrained model alone does."""
        if self.config is None and self.pretrained is None:
            return self.preset or Preset.TINY
        return self.preset

    def is_described(self) -> bool:
        """Return whether the dimensions are known. Otherwise, only the trainer finds them out."""
        if self.get_preset():
            return True
        return self.config is not None and bool(self._parameters or self.config.count_parameters())

    def has_known_layers(self) -> bool:
        """Return whether the memory estimate knows the model's type: DeepSeek-V2 or V3, Llama, Mistral or Qwen."""
        return bool(self.get_preset() or (self.config is not None and self.config.count_parameters()))

    def architecture(self) -> Architecture:
        """Return the preset's architecture with the changes in `config`. This is only meaningful with a preset."""
        if self.preset is None or self.config is None:
            return PRESETS[self.preset or Preset.TINY]
        changes = self.config.model_dump(exclude_none=True)
        return replace(PRESETS[self.preset], **{name: _parse_size(name, value) for name, value in changes.items()})

    def max_sequence_length(self) -> int:
        """Return the longest sequence, in tokens, that `sequenceLength: Auto` can select for this model."""
        configured = getattr(self.config, "max_position_embeddings", None)
        return configured if isinstance(configured, int) else PRESET_SEQUENCE_LENGTH

    def dimensions(self, expert_parallel: int = 1) -> ModelDimensions:
        """Return the model dimensions for memory estimates, with the experts split across `expert_parallel` ranks.

        The numbers of parameters are only meaningful if `is_described` is true.
        """
        config = self.config
        if config is None or self.preset:
            return self.architecture().dimensions(expert_parallel)
        if not (config.vocab_size and config.hidden_size and config.num_hidden_layers):
            raise ValueError(CONFIG_INCOMPLETE)
        embeddings = config.vocab_size * config.hidden_size  # Counted once, because the output head may be tied.
        parameters = self._parameters or config.count_parameters() or embeddings
        layer_parameters = max(0, parameters - embeddings) // config.num_hidden_layers
        experts = config.count_expert_parameters()
        expert_layers = config.num_hidden_layers - config.get_size("first_k_dense_replace")
        head = 0 if (config.model_extra or {}).get("tie_word_embeddings") else embeddings
        if expert_parallel > 1 and experts:
            others = max(0, layer_parameters - experts * expert_layers // config.num_hidden_layers)
            layer_parameters = others + experts // expert_parallel
        activations, gradients, query_size, linear_inputs = config.count_layer_values()
        return ModelDimensions(
            vocabulary_size=config.vocab_size,
            hidden_size=config.hidden_size,
            layers=config.num_hidden_layers,
            parameters=parameters,
            layer_parameters=layer_parameters,
            largest_weight=max(embeddings, layer_parameters),
            layer_activations=activations,
            layer_gradients=gradients,
            query_size=query_size,
            linear_inputs=linear_inputs,
            linear_parameters=max(0, parameters - embeddings - head - expert_layers * experts),
        )
