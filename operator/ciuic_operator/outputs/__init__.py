"""What the operator tells people besides the status: alerts, metrics and records."""
