"""Models of the DeepSeekJob status."""
