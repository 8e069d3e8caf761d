"""Planner steps that publish progress, warnings and recovery times in the status."""
