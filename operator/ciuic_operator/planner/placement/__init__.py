"""Planner rules that create pods, keep spares and exclude nodes."""
