"""The load generator of `pyiscsi-target bench`, which works with any iSCSI target."""
