"""Keeps the saves that a script makes for the agent between its own, and restores them."""
