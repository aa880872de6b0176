"""What the commands share: finding the config, options, output, and commands made from actions.

A command that is not an action gets `--config` and `--json` from the decorators in `config_file`
and `results`.
"""
