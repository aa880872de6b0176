"""Image maintenance: inspect, check, convert, compact, merge and snapshot."""
