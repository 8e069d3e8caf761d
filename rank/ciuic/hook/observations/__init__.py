"""Holds what this process has observed about its training, and shares it with the agent.

`record` exchanges the observations and the briefing with the agent, and `findings` adds warnings to them. `stages`
knows the running stage and step, `stage_files` the earlier stages of this attempt, and `directories` where the job
writes. The packages `resume` and `checkpoints` build on these.
"""
