"""Messages and configuration exchanged between the operator and its agents."""
