"""Workers that upload, commit and restore checkpoints."""
