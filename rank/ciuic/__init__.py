"""Everything that runs inside a user's process. It needs only Python 3.9.

The agent puts this package on the `PYTHONPATH` of a `command`, so there is nothing to install. Three modules are
public, and docs/reference/python-api.md describes them. Scripts can import `progress` and `saves`, which do nothing
outside a DeepSeekJob. A package can support another framework through `adapters`.

The other modules are internal. `hook` observes scripts that import nothing of ours and forks them on request, and
`ipc` has the files and sockets through which a rank talks to its agent. The built-in trainer uses the same modules as
any script, but imports them from its own image.

This package imports no other package of the project, because the user's image has none of their dependencies and may
have an older Python. For the same reason, importing it must stay cheap and must not import PyTorch.
"""
