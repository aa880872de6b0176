"""How a command that root starts comes to run as a service's user, by means of `privileges`."""
