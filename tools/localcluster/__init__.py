"""This package runs a local Kubernetes cluster for the demo and the tests. See README.md."""
