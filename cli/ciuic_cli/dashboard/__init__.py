"""The web dashboard: a local, read-only server and its static pages."""
