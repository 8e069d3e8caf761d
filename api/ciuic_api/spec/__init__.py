"""Models of the DeepSeekJob spec."""
