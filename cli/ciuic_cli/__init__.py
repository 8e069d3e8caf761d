"""The `kubectl deepseek` plugin, which submits, monitors and manages DeepSeekJobs."""

import gc

gc.set_threshold(50_000)  # With the default of 700, collections take a tenth of the time of the imports.
