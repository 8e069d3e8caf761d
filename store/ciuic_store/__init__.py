"""Keeps checkpoints, so that a job can resume after any fault. It does not import PyTorch.

A checkpoint has one part for each rank or pod, and can be in three places. A restart takes each part from the first
place that has it:

1. The pod's own memory or disk, which survives a crash of the ranks. See `tiers.py` and `snapshots/`.
2. A neighboring pod, which survives the loss of a node. `ciuic_agent.peers` copies it there.
3. The store, a bucket or a volume, which survives the job. `repository/` has its layout, and `backends/` the access.

The manifest is written last, so a checkpoint in the store is either complete or absent. docs/design/checkpoints.md
gives the reasons.
"""
