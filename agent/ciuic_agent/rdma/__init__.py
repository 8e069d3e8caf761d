"""Checks of the RDMA devices in a pod, and detection of the transport that its ranks use."""
