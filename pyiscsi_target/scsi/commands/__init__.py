"""The SCSI command table and the command handlers."""
