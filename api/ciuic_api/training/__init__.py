"""Models and formulas for `spec.training`, the settings of the built-in trainer."""
