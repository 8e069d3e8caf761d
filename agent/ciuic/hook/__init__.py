"""The startup hook, which reports the progress of unmodified training scripts. See docs/design/scripts.md.

It runs in the user's interpreter, so it supports Python 3.9 and imports only the standard library.
"""
