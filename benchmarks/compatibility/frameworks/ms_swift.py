"""The command line of ms-swift, which starts torchrun and a subclass of the Hugging Face Trainer."""

from pathlib import Path

from benchmarks.compatibility import inputs
from benchmarks.compatibility.framework import Framework, Program, link_example, read_example
from tests.support import environments


def prepare(directory: Path) -> Program:
    spec, _ = read_example("ms-swift", *inputs.TRAINER_ARGUMENTS)
    return Program(spec=spec, venv=environments.install("ms-swift"), variables=inputs.write_inputs(directory))


FRAMEWORKS = (
    Framework(
        name="ms-swift",
        title=link_example("ms-swift, LoRA SFT", "ms-swift"),
        packages=("ms-swift", "transformers", "torch"),
        imitated=inputs.DESCRIPTION,
        prepare=prepare,
    ),
)
