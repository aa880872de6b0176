"""Detects the conditions that need the operator: one module for each subject.

`alert` has the record, the table of kinds, and the steps for adding one.
"""
