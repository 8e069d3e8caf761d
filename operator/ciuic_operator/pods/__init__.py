"""Builds the rank pods from the job's spec and its pod template.

`builder` assembles the manifest. `network_and_memory` has the NCCL, RDMA and huge-page settings, and `agent` injects
the agent that starts the ranks.
"""
