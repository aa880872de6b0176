"""Backing stores: raw files, block devices, VHD and VHDX images, memory and Ceph RBD images.

A store serves byte ranges (`base`) and knows nothing about SCSI or iSCSI.
"""
