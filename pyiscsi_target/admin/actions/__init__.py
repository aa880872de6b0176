"""Administrative actions on a server and its config, one class each.

`action` describes how a class becomes a command, a web UI form, an API request and a Python call.
Actions run in a command, the web process or a job worker, never in the server.

They never print or prompt. If one raises ExpectedError, nothing has changed unless the message says
otherwise.

To add an action, write its class, list it in `all` and in its group in `cli`, and give it a
scenario in `tests/support/frontends/action_cases.py`. The tests then preview and apply it, on Linux
and under Wine, and check that it touches no file on the event loop. A long action reports through
`ActionContext.progress`. If it is `cancellable`, the first report after a cancellation raises an
error.

An action makes its change in one or both of these ways:

- It locks and edits the config with `config.editing`. `apply_edit` then replaces the file,
  asks the server to reload it, and restores the old file if the server rejects the change. In a dry
  run, the server only reports its plan. An elevated or root command also grants the installed
  service the paths that the action passes to `apply`.
- It sends a control request, as `disk snapshot` does. If no server is running, `handlers.offline`
  runs the request in the same process.

Unless it is a dry run, `run` holds the locks that the action's `locks` method returns. The lock
order is these locks (see the module `locks`), then the config file, and then the dispatcher's
locks.
"""
