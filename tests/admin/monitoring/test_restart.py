"""What `stop --dry-run` reports."""

from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.admin.monitoring.restart import if_stopped


def test_data_that_a_stop_would_lose_is_reported_with_its_rescue_command():
    alerts = [
        Alert("disk_file_lost", "Deleted.", "Rescue it:", "pyiscsi-target disk rescue"),
        Alert("image_harmed", "Damaged.", "Restore it."),
    ]
    assert if_stopped([], [], [], alerts)["harmful"] == [
        "Deleted. Rescue it: pyiscsi-target disk rescue",
        "Damaged. Restore it.",
    ]
