"""Helpers that the operator and the agent share.

Unlike the rest of `ciuic_api`, they use clocks, threads and logging.
"""
