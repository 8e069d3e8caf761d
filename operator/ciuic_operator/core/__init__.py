"""Data types, settings and utilities shared by all layers of the operator."""
