"""LLaMA-Factory's command line, which starts torchrun and a subclass of the Hugging Face Trainer."""

import json
from pathlib import Path

from benchmarks.compatibility import inputs
from benchmarks.compatibility.framework import Framework, Program, link_example, read_example
from tests.support import environments


def prepare(directory: Path) -> Program:
    spec, files = read_example("llamafactory", *(argument.removeprefix("--") for argument in inputs.TRAINER_ARGUMENTS))
    # Otherwise this version of Accelerate names the device cpu:0, to which torch.load cannot restore the optimizer.
    variables = inputs.write_inputs(directory) | {"ACCELERATE_TORCH_DEVICE": "cpu"}
    tags = {"role_tag": "role", "content_tag": "content", "user_tag": "user", "assistant_tag": "assistant"}
    chat = {"file_name": "train.jsonl", "formatting": "sharegpt", "columns": {"messages": "messages"}, "tags": tags}
    Path(variables["DATASET"], "dataset_info.json").write_text(json.dumps({"chat": chat}))
    return Program(spec=spec, files=files, venv=environments.install("llamafactory"), variables=variables)


FRAMEWORKS = (
    Framework(
        name="llamafactory",
        title=link_example("LLaMA-Factory, LoRA SFT", "llamafactory"),
        packages=("llamafactory", "transformers", "torch"),
        imitated=inputs.DESCRIPTION,
        prepare=prepare,
    ),
)
