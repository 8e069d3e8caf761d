"""The startup hook, which reports the progress of unmodified training scripts. See decision 0037.

It runs in the user's interpreter, so it supports Python 3.9 and imports only the standard library.
"""
