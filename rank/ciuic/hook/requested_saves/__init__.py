"""The saves that a script makes at a step of our choice: before a stop, for a user, or automatically.

`save_requests` has the protocol, and the ranks agree on each step of it through `meetings`. For automatic saves,
`schedule` chooses the times, `save_hooks` finds code that may have side effects, and `file_pool` shortens the pause.
The script's own saves are reported to `checkpoints`.
"""
