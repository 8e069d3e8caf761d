"""Offline commands that tokenize data, import checkpoints and export models."""

from ciuic_trainer import library_notices

library_notices.redirect(has_log=False)
