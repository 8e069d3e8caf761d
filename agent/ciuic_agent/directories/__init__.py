"""Upload and restore of the checkpoints that a custom script saves in a directory."""
