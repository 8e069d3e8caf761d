"""The typed interface to the DeepSpeed engine, and extensions of the engine."""
