"""The SCSI command table and the command handlers.

Start with `table`, which explains how to add a command. `admission` has the checks that precede
every handler, including the reservation check. `vpd` and `log` have the pages of INQUIRY and LOG
SENSE. `extended_copy` and `token_copy` share the copy engine in `copying`.
"""
