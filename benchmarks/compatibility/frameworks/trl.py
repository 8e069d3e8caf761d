"""TRL's command line, which starts Accelerate's launcher and a subclass of the Hugging Face Trainer."""

import subprocess
from pathlib import Path

from benchmarks.compatibility import inputs
from benchmarks.compatibility.framework import Framework, Program, link_example, read_example
from tests.support import environments

WRITE_MOE_MODEL = """
import sys
from transformers import AutoModelForCausalLM, DeepseekV3Config

config = DeepseekV3Config(
    vocab_size=512, hidden_size=32, intermediate_size=32, moe_intermediate_size=32, num_hidden_layers=2,
    first_k_dense_replace=1, n_routed_experts=4, num_experts_per_tok=2, n_group=1, topk_group=1, num_attention_heads=2,
    num_key_value_heads=2, q_lora_rank=None, kv_lora_rank=16, qk_rope_head_dim=8, qk_nope_head_dim=8, v_head_dim=16,
)
AutoModelForCausalLM.from_config(config).save_pretrained(sys.argv[1])
"""


def prepare(directory: Path) -> Program:
    spec, _ = read_example("trl", *inputs.TRAINER_ARGUMENTS)
    return Program(spec=spec, venv=environments.install("trl"), variables=inputs.write_inputs(directory))


def prepare_moe(directory: Path) -> Program:
    """Train all weights of a model whose experts have other names in its checkpoints than in memory."""
    spec, _ = read_example("trl", *inputs.TRAINER_ARGUMENTS, "--use_peft=false", "--learning_rate=0.01")
    venv = environments.install("trl")
    variables = inputs.write_inputs(directory)
    subprocess.run([venv / "bin/python", "-c", WRITE_MOE_MODEL, variables["MODEL"]], check=True)
    return Program(spec=spec, venv=venv, variables=variables)


FRAMEWORKS = (
    Framework(
        name="trl",
        title=link_example("TRL, LoRA SFT", "trl"),
        packages=("trl", "transformers", "torch"),
        imitated=inputs.DESCRIPTION,
        prepare=prepare,
    ),
    Framework(
        name="trl-moe",
        title="TRL, full SFT of a DeepSeek-V3 MoE model without DeepSpeed",
        packages=("trl", "transformers", "torch"),
        imitated=inputs.DESCRIPTION,
        prepare=prepare_moe,
    ),
)
