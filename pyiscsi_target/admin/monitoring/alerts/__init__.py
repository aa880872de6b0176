"""Detects the conditions that need the operator: one module for each subject.

`alert` has the record, the table of kinds, and the steps for adding one. `app.application` passes
most detecting functions to `ActiveAlerts.add`.

An alert or an error offers an action as a `util.remedy.Remedy`. `tests/web/test_remedies.py` fails
if a message mentions a command that the web UI could offer as a button instead.
"""
