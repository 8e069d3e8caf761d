"""Planner rules that validate, start, suspend and complete a job."""
