"""Token datasets and the deterministic order of samples."""
