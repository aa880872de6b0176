"""Access to Ceph RBD images and RADOS objects, through ctypes."""
