"""Keeps what a command leaves outside its output directories, for `download` and never for a restart.

When the command has ended, `upload.py` stores what `search.py` finds. When the job is complete, `publication.py` copies
all of its files to `results/`.
"""
