"""The entry point of a training pod: `python -m ciuic_agent`."""

import gc
import os
import signal

if __name__ == "__main__":
    early_signals: list[int] = []
    # Install the handler before the slow imports, because the kernel drops signals for which PID 1 has no handler.
    for termination_signal in (signal.SIGTERM, signal.SIGRTMIN):
        signal.signal(termination_signal, lambda number, _: early_signals.append(number))

    gc.disable()  # All other pods wait for the imports of a new one, which create little garbage.
    from ciuic_agent import container
    from ciuic_store import isolation

    isolation.restore_stderr()
    try:
        from ciuic_agent.bootstrap import set_up_agent

        setup = set_up_agent(isolation.read_original_environ(os.environ))
        from ciuic_agent.main_loop import main
    except Exception as error:
        container.report_fatal_error(error)
        raise

    gc.freeze()
    gc.enable()
    main(setup, early_signals)
