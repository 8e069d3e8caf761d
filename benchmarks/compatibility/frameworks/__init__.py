"""One module for each framework in the compatibility suite."""
