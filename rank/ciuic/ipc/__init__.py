"""Communication between the agent and the rank processes in its pod."""
