"""This directory holds only the fake trainer, because it goes on the search path of ranks."""
