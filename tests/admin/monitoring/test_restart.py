"""What `stop --dry-run` reports."""

from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.admin.monitoring.restart import if_stopped


def test_data_that_a_stop_would_lose_is_reported_with_its_rescue_command():
    alerts = [
        Alert("disk_file_lost", "Deleted.", "Copy it:", "cp /proc/1/fd/9 data.img"),
        Alert("image_harmed", "Damaged.", "Restore it."),
    ]
    assert if_stopped([], [], [], alerts)["harmful"] == [
        "Deleted. Copy it: cp /proc/1/fd/9 data.img",
        "Damaged. Restore it.",
    ]
