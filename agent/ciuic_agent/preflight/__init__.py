"""The checks and measurements that a new pod runs before its first ranks start."""
