"""What the state directory stores about each disk: its identity, and how it was last served."""
