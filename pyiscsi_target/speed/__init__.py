"""The benchmark behind `pyiscsi-target bench`, which works with any iSCSI target."""
