"""Lets root run a command for a service without lending the service root's rights. Linux only.

A service can replace anything in its directories with a link, and can put any path into its config.
A root command therefore forks before it opens any of that. The child permanently becomes the
service's user, and runs the command. The parent stays root, and trusts nothing from the child.

The command may still need root for a path in its arguments, such as a backup destination that only
root can write. If a file call of the child is denied, the parent repeats it, provided that the path
is in a `Scope` which the parent has derived from its own command line.

| module       | process | purpose                                                           |
| ------------ | ------- | ----------------------------------------------------------------- |
| `process`    | both    | forks, drops the privileges, forwards signals and the exit status |
| `channel`    | both    | carries the child's requests to the parent                        |
| `terminal`   | both    | relays input and output, so that the child has no terminal        |
| `file_calls` | child   | forwards the file calls that were denied                          |
| `root_files` | parent  | performs them                                                     |
| `scopes`     | parent  | what an argument permits                                          |

`linux.walk` opens a path as root, and `linux.accounts` finds out what a user can change.
"""
