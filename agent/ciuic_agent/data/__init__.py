"""Requests that the agent sends to stores on behalf of its ranks, and the cache of token shards."""
