"""Creates, imports and edits config files."""
