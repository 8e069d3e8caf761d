"""The `kubectl deepseek` plugin, which submits, monitors and manages DeepSeekJobs."""
