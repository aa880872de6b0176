"""Gives an installed service, on Windows or Debian, access to the paths that a command names."""
