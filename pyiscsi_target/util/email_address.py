"""The email addresses that the notification form accepts, and that are delivered unchanged."""

import re

PLAIN_ADDRESS = re.compile(r"[\w.+=~&'-]+@[\w.-]+", re.ASCII)  # without a display name
