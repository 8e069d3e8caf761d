"""The memory and the disk in which a pod keeps automatic saves. `ciuic_agent.saves` takes and restores them."""
