"""Planner steps that publish progress, conditions and recovery times in the status."""
