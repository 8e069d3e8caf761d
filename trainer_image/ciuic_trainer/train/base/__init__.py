"""Device setup and error types shared by all parts of the trainer."""
