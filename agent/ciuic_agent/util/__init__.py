"""Utilities shared by all parts of the agent."""
