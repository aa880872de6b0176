"""The data path: portals, connections, sessions, access control and reloading."""
