"""Pure functions that detect faults and attribute them to a rank, pod or node."""
