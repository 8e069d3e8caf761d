"""Access to cgroup limits and other properties of the process environment."""
