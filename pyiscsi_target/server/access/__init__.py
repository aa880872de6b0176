"""Access control: which initiator may log in to which target, and which LUNs it sees."""
