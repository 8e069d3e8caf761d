"""TRL's command line, which starts Accelerate's launcher and a subclass of the Hugging Face Trainer."""

from pathlib import Path

from benchmarks.compatibility import inputs
from benchmarks.compatibility.framework import Framework, Program, link_example, read_example
from tests.support import environments


def prepare(directory: Path) -> Program:
    spec, _ = read_example("trl", *inputs.TRAINER_ARGUMENTS)
    return Program(spec=spec, venv=environments.install("trl"), variables=inputs.write_inputs(directory))


FRAMEWORKS = (
    Framework(
        name="trl",
        title=link_example("TRL, LoRA SFT", "trl"),
        packages=("trl", "transformers", "torch"),
        imitated=inputs.DESCRIPTION,
        prepare=prepare,
    ),
)
