"""The asyncio helpers that the operator and the agent share: tasks, listeners, rate limits and logging.

Unlike the rest of `ciuic_api`, they use clocks, threads and logging.
"""
