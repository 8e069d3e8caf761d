"""Runs jobs without privileges: a real API server, operator, agents and S3 server, with processes in place of pods.

The demo, the component tests and the benchmarks share this package. It imports neither pytest nor the tests.
"""
