"""The actions on snapshots, with or without a running server. They never run in its process."""
