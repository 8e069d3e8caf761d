"""Tests and benchmarks. CONTRIBUTING.md describes the test levels."""
