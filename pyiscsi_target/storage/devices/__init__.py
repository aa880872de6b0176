"""Information about Linux block devices that is available without privileges."""
