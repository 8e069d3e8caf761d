"""Warm restarts: a worker stays behind as a parent after its imports, and is forked again for each attempt.

`fork_point` finds the last moment at which that is safe, with the help of `statements` and `imports`.
`forking` is the parent itself. See docs/design/scripts.md.
"""
