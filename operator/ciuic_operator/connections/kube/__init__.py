"""Access to the Kubernetes API: client, informers, events and leader election."""
