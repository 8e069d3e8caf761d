"""Parameter groups, learning-rate control and protection against bad steps."""
