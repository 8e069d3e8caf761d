"""Communication between the agent and the rank processes in its pod."""

TRAINER_FORMAT = 1
"""The version of everything that the agent and the built-in trainer exchange: this package's variables, files and
messages, and the snapshots in the memory tier.

A script imports the agent's own copy of this package, but the trainer imports the one in its image, which may belong to
another release. The agent refuses an image with another number. Raise it only for a change that the other side cannot
safely ignore, because every pinned image must then be rebuilt.
"""
