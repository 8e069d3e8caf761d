"""Construction of rank pods from the job spec and its pod template."""
