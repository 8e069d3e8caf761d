"""A stand-in for the Hugging Face Trainer that prints where it resumes and runs until the file `exit` appears.

Tests install it as `transformers.trainer` and write the checkpoint files themselves.
"""

import time
from pathlib import Path
from types import SimpleNamespace


class Trainer:
    def __init__(self, output_dir: str) -> None:
        self.args = SimpleNamespace(output_dir=output_dir, save_strategy="steps")

    def train(self, resume_from_checkpoint: str | None = None) -> None:
        print(f"training from {resume_from_checkpoint};", flush=True)
        while not Path("exit").exists():
            time.sleep(0.05)
