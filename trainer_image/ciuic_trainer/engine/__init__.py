"""The typed interfaces to a rank's accelerator and its DeepSpeed engine."""
