"""Modules that DeepSpeed imports when it builds an engine. The built-in trainer preloads them."""

IMPORTED_ON_FIRST_USE = (
    "deepspeed.comm.mori",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.superoffload.superoffload_stage3",
    "deepspeed.runtime.zero.muon.muon_optimizer",
    "torch._subclasses.schema_check_mode",
)
