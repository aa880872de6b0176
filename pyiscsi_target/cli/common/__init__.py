"""What the commands share: finding the config, options, output, and commands made from actions."""
