"""Heartbeats and snapshot replication between the agents of one job."""
