"""Programs that the agent runs with the job's own Python to check a node."""
