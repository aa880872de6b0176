"""Moved to `engine`."""

import sys

from .engine import device_queue

sys.modules[__name__] = device_queue
