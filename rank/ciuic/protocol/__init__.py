"""The definitions that ranks share with the agent and the operator. They perform no I/O."""
