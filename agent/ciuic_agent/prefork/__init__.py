"""Finds the image's Python interpreter and forks ranks from a process that has already done their imports."""
