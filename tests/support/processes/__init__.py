"""What only tests add to `tools.processes`: more servers, mounts, networks and ranks without an agent."""
