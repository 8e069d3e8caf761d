"""The operator's connections to the outside: the API server, agents, the webhook, the clock and settings."""
