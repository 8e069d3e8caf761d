"""Settings of rank pods and validation of the pod template."""
