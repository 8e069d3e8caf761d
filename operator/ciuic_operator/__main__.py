"""This is the entry point of the operator.

See `process` for the order of startup and shutdown, and for the exit codes.
"""

import signal
import sys

if __name__ == "__main__":
    # The imports take seconds, and the first process of a container ignores each signal that it does not handle.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    from .process import main

    sys.exit(main())
