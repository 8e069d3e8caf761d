"""Planner rules that select the checkpoint to restore and flush snapshots to storage."""
