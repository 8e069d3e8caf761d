"""The code that runs in a training pod: the agent (PID 1), the built-in trainer and their shared libraries."""
