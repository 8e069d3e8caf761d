"""Process 1 of a rank pod: `python -m ciuic_trainer.agent`."""

import os
import signal

if __name__ == "__main__":
    asked_to_end: list[int] = []
    # First of all: the kernel drops a signal for which process 1 has no handler, and the imports take a second or more.
    signal.signal(signal.SIGTERM, lambda number, _: asked_to_end.append(number))

    from .bootstrap import begin

    beginning = begin(os.environ.copy())
    from .main import main

    main(beginning, asked_to_end)
