"""Faster or smaller implementations of the loss, attention and optimizer.

Each is checked at startup before it is used.
"""
