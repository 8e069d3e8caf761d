"""The checkpoint store: manifests, run ownership, retention and transfers. It does not import PyTorch."""
