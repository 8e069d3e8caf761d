"""Collection of stack traces and log lines after a failure or a stall."""
