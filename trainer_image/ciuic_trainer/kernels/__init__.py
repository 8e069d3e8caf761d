"""Faster or smaller implementations of the loss, attention, adapted layers and optimizer.

Each one that depends on the device or the model is checked at startup before it is used.
"""
