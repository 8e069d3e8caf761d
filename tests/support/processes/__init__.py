"""Real servers, operators, agents and ranks that run as local processes."""
