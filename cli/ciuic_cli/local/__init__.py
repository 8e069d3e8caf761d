"""`deepseekjob run`: the operator's planner and one agent on this machine. See docs/design/local-runs.md."""
