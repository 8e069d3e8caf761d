"""This package publishes everything except the status: alerts, metrics, health probes and records."""
