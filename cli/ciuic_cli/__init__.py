"""The `kubectl deepseek` plugin, which submits, monitors and manages DeepSeekJobs."""

import gc

gc.set_threshold(50_000)  # With the default of 700, collections slow down the imports within a command.
