"""The target side of the protocol: login, session, connection, data transfer and responses.

A session outlives its connection: connection reinstatement attaches a new one to the same session.
From a session's second connection on, its connections only queue their requests (`session_queue`),
and `server.connection_group` starts them in CmdSN order.
"""
