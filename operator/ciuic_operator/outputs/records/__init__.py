"""Records the curves, rank states and failures of each job for the dashboard and the CLI."""
