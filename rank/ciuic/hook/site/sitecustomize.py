"""Starts the DeepSeekJob startup hook and runs the `sitecustomize` module that this file hides, if there is one.

Every Python program of the command imports this file, so its syntax must be valid in any Python version.
"""

# ruff: noqa: PTH100, PTH110, PTH118, PTH120

import os
import sys


def _keep_bytecode(package, cache):  # type: (str, str) -> None
    """Compile the hook once for each pod. Its volume is read-only, and has bytecode only for the agent's Python."""
    from importlib import machinery

    class Loader(machinery.SourceFileLoader):
        def get_code(self, fullname):  # type: ignore[no-untyped-def]
            settings = sys.pycache_prefix, sys.dont_write_bytecode
            sys.pycache_prefix, sys.dont_write_bytecode = cache, False
            try:
                return machinery.SourceFileLoader.get_code(self, fullname)
            finally:
                sys.pycache_prefix, sys.dont_write_bytecode = settings

    def create_finder(path):  # type: (str) -> machinery.FileFinder
        if not (path + os.sep).startswith(package + os.sep):
            raise ImportError("this directory does not belong to the hook")
        return machinery.FileFinder(path, (Loader, [".py"]))

    sys.path_hooks.insert(0, create_finder)


def _install_hook(directory):  # type: (str) -> None
    root = os.path.normpath(os.path.join(directory, "..", "..", ".."))
    try:
        from importlib import machinery, util

        # The root stays off the search path, because it may have the packages of another environment.
        spec = machinery.PathFinder.find_spec("ciuic", [root])
        if "ciuic" not in sys.modules and spec and spec.loader:
            sys.modules["ciuic"] = util.module_from_spec(spec)
            spec.loader.exec_module(sys.modules["ciuic"])
            if "CIUIC_BYTECODE_DIR" in os.environ and not os.path.exists(spec.cached or ""):
                _keep_bytecode(os.path.join(root, "ciuic"), os.environ["CIUIC_BYTECODE_DIR"])
        from ciuic.hook import startup

        startup.install()
    except Exception as error:  # noqa: BLE001 - the script must run even if the hook cannot
        sys.stderr.write("DeepSeekJob: the startup hook could not start: " + repr(error) + "\n")
        if "CIUIC_WARM_UP" in os.environ:  # Nothing else would stop the script before its own code.
            os._exit(1)


def _main():  # type: () -> None
    directory = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != directory]
    this_module = sys.modules.pop(__name__)
    try:
        # If there is no other module, this raises the ImportError that `site` expects and ignores.
        __import__(__name__)
    finally:
        # A process that a local command has detached, such as a tmux server, can outlive the run.
        if "CIUIC_ATTACHED" in os.environ and not os.access(os.environ.get("CIUIC_ATTEMPT_DIR", ""), os.W_OK):
            os.environ.pop("CIUIC_ATTEMPT_DIR", None)
        if "CIUIC_ATTEMPT_DIR" in os.environ and sys.version_info >= (3, 9):
            _install_hook(directory)
        sys.modules.setdefault(__name__, this_module)


_main()
