"""Fake agents, servers and native libraries."""
