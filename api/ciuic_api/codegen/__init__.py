"""Generators of the CRD and the reference documentation."""
