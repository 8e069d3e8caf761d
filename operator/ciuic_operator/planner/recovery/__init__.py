"""Planner rules that respond to crashes, hangs, lost pods and drains."""
