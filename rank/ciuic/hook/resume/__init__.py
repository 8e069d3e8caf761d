"""Repeats the seeds of a resumed script, and finds what its training has changed in an object.

Every interpreter of a script loads this package for `seeds.py`, so it imports nothing here.
"""
