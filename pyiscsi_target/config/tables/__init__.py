"""The keys of each table of a config file, and the types and properties that they declare."""
