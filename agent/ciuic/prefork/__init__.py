"""The fork server, which imports slow packages once and forks ranks on request."""
