"""The configuration file: its model, validation, error messages, warnings and editing."""
