"""Development scripts. The Makefile runs each of them as `python -m tools.NAME`."""
