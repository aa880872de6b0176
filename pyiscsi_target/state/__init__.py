"""Crash-safe storage for small JSON documents, in the state directory or in Ceph."""
