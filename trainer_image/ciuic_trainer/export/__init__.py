"""Writes a trained model in Hugging Face format."""
