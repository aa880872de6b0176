"""The target side of the protocol: login, session, connection, data transfer and responses."""
