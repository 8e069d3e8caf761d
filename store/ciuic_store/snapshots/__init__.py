"""The memory tier and the format of the built-in trainer's shards, which ranks write and agents move and reshard."""
