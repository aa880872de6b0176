"""The access rules of a target: which entry matches an initiator, and which entries are suspect."""
