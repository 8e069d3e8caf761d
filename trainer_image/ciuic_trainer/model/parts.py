"""Finds the experts, routers, indexers and linear layers of a model by the interfaces that all models in transformers
share."""

from typing import Any, NamedTuple

from transformers.modeling_layers import GradientCheckpointingLayer

ROUTERS = frozenset({"gate", "router"})
"""transformers uses these module names for MoE routers."""
PLAIN_LINEAR_CLASSES = frozenset({"Linear", "FalconLinear"})
"""Some routers subclass Linear with extra logic that a conversion would drop, so classes are compared by name."""


QUANTIZED_ATTRIBUTE = "ciuic_quantized_weight"
"""A linear layer in 4 bits has its weight in this attribute instead of in a parameter."""


class MoeLayer(NamedTuple):
    router: Any
    """The module that selects `top_k` of its `num_experts` for each token."""
    experts: Any
    """The module that is called with the hidden states, the indices of the selected experts and their weights."""


def find_experts(model: Any) -> list[Any]:
    """Return the modules that implement the experts interface. The first dimension of their weights is the expert."""
    # transformers' `use_experts_implementation` decorator sets this attribute.
    return [module for module in model.modules() if hasattr(module, "is_concatenated")]


def find_moe_layers(model: Any) -> dict[str, MoeLayer]:
    """Return each router that is next to a module of experts, together with these experts, by the router's name."""
    all_experts = set(find_experts(model))
    layers = {}
    for prefix, block in model.named_modules():
        experts = next((child for child in block.children() if child in all_experts), None)
        if experts is None:
            continue
        for name, child in block.named_children():
            if child is not experts and hasattr(child, "top_k") and hasattr(child, "num_experts"):
                layers[f"{prefix}.{name}"] = MoeLayer(child, experts)
    return layers


def has_bias(router: Any) -> bool:
    """Return whether a router has a load-balancing bias that gradients do not train."""
    return "e_score_correction_bias" in dict(router.named_buffers(recurse=False))


def find_biased_routers(model: Any) -> dict[str, Any]:
    """Return the MoE routers that have a load-balancing bias, by module name."""
    return {name: module for name, module in model.named_modules() if has_bias(module)}


def find_decoder_linear_layers(model: Any) -> dict[str, Any]:
    """Return the plain linear layers of the decoder layers by name, except those of routers."""
    return {
        name: module
        for prefix, layer in model.named_modules()
        if isinstance(layer, GradientCheckpointingLayer)  # Decoder layer names vary between models.
        for name, module in layer.named_modules(prefix=prefix)
        if type(module).__name__ in PLAIN_LINEAR_CLASSES and not ROUTERS & {*name.split(".")}
    }


def find_quantized_layers(model: Any) -> list[Any]:
    return [module for module in model.modules() if QUANTIZED_ATTRIBUTE in vars(module)]


def count_quantized_weights(model: Any) -> int:
    return sum(layer.in_features * layer.out_features for layer in find_quantized_layers(model))


def find_compressed_attention(model: Any) -> list[Any]:
    """Return the attention layers that also attend to summaries of fixed windows of tokens."""
    return [module for module in model.modules() if "compressor" in dict(module.named_children())]


def list_parameters_without_gradient(model: Any) -> list[str]:
    """Return the names of the parameters that the language model loss cannot train.

    The indexer of sparse attention returns only the indices of tokens, so no gradient flows through it.
    """
    return [name for name, _ in model.named_parameters() if "indexer" in name.split(".")]
