"""Conversion of Kubeflow PyTorchJob manifests to DeepSeekJobs."""
