"""Model construction, initialization, precision and mixture-of-experts support."""
