"""Compares and measures new pods before their ranks start."""
