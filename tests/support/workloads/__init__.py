"""Scripts that tests run as ranks."""
