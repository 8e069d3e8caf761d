"""The pure model: the observed state of a job, the plan for it, and helpers for its status. It does no I/O."""
