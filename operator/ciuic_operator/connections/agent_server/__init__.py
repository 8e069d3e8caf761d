"""The WebSocket server that agents connect to, with its TLS and authentication."""
