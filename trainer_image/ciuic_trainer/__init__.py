"""The built-in trainer, which runs one DeepSpeed ZeRO-3 rank per process. It never imports the agent."""
