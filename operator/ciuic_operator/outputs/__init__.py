"""What the operator publishes besides the status: alerts, metrics, health probes and records."""
