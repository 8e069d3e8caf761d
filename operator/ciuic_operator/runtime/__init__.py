"""The operator's connections to the outside: the API server, agents, the webhook, probes, the clock and settings."""
