"""The agent runs as PID 1 of each training pod.

It supervises the ranks, stores checkpoints and reports to the operator.
"""
