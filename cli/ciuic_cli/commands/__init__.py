"""Implementations of the `kubectl deepseek` subcommands."""
