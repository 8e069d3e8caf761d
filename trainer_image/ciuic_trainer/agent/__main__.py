"""The entry point of a training pod: `python -m ciuic_trainer.agent`."""

import os
import signal

if __name__ == "__main__":
    asked_to_end: list[int] = []
    # Install the handler before the slow imports, because the kernel drops signals for which PID 1 has no handler.
    signal.signal(signal.SIGTERM, lambda number, _: asked_to_end.append(number))

    from .bootstrap import begin

    beginning = begin(os.environ.copy())
    from .main import main

    main(beginning, asked_to_end)
