"""Planner rules that validate, start, run, suspend and complete a job."""
