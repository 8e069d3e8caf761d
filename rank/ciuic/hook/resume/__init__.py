"""Decides whether a training resumes, puts back what its framework does not, and checks the result."""
