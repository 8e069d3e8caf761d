"""A process that prints the signals that it gets. See `process_group.py`. It starts with all signals blocked."""

import os
import signal

PING = signal.SIGRTMIN
"""The kernel delivers this after all standard signals, so its line shows that the earlier ones were printed."""

if __name__ == "__main__":
    runner = os.getppid()
    while True:
        info = signal.sigwaitinfo(signal.valid_signals())
        if info.si_pid != runner or info.si_signo == PING:
            is_from_terminal = info.si_code > 0
            os.write(1, bytes([info.si_signo, is_from_terminal]))
