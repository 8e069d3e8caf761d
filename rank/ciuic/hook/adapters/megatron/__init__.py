"""The adapters for the frameworks that are built on Megatron Core. Each has its own loop.

- Frameworks: `megatron_lm` has Megatron-LM and its forks, `bridge` Megatron-Bridge, and `swift` ms-swift.
- What they share: `settings` reads and changes their flags, `saves` reports their saves, and `automatic_saves` prepares
  Megatron's writer for a save that the job makes by itself.

Resuming
--------
`--load`, `--finetune` and the `--no-load-*` flags usually describe the first start, from another run's weights. After a
restart they would discard the run's progress, so the adapter replaces them and the run's own checkpoint is loaded in
full.
"""

NAME = "Megatron"
