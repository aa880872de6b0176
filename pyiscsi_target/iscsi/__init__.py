"""The iSCSI engine (RFC 7143): bytes go in, events and buffers come out.

The engine does no I/O, has no clock and does not interpret SCSI commands. Its owner (the server,
the client or a test) moves the bytes, executes the commands and opens the sessions.

To learn the protocol, read the modules in this order:

    constants, pdu           protocol numbers, and the header of each PDU
    digest, framing          finding PDUs in a byte stream
    text, keys               key=value text, the table of keys, and negotiation
    chap, target.login       authentication and the login stages
    command_window           command ordering and flow control
    target.session           the table of outstanding commands
    target.session_queue     ordering across several connections
    target.data_out          receiving the data of a write
    target.responses         sending the data of a read and the status of a command
    target.task_management   aborts and resets
    target.login_responses   sending Login Responses
    target.text_exchange     text requests after the login, such as SendTargets
    target.connection        all of the above for one connection, reported as `target.events`
    initiator                the other end of a connection, with the same layouts and keys
"""
