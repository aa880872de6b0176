"""Capture a server's iSCSI traffic on the loopback interface, and decode it with tshark."""

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

from tests.support.system.capabilities import PACKET_CAPTURE
from tests.support.system.process import Child, child, run_tool, tool

Pdu = dict[str, ElementTree.Element]  # tshark's fields by name, with those of TCP and SCSI


def _decoding_options(port: int) -> list[str]:
    return ["-o", f"iscsi.target_ports:{port}", "-o", "tcp.reassemble_out_of_order:TRUE"]


@contextlib.contextmanager
def capturing(port: int, file: Path) -> Iterator[Child]:
    """Capture one port during the block. tshark prints a line for each packet that it has saved."""
    PACKET_CAPTURE.require()
    capture = ["-i", "lo", "-f", f"host 127.0.0.1 and tcp port {port}", "-B", "64", "-w", file]
    command = [tool("tshark"), "-n", "-l", "-P", *capture, *_decoding_options(port)]
    with child(command, merge=True) as tshark:
        try:
            tshark.wait_for_line("Capture started", timeout_s=120)
            yield tshark
        finally:
            tshark.send_signal(signal.SIGINT)  # so that it also ends its dumpcap
            tshark.wait(timeout_s=120)


def decoded_pdus(port: int, file: Path) -> list[Pdu]:
    """Return the PDUs of a capture in order. One packet may hold several."""
    command = ["tshark", "-n", "-r", file, "-Y", "iscsi", "-T", "pdml", *_decoding_options(port)]
    pdus: list[Pdu] = []
    for packet in ElementTree.fromstring(run_tool(command, timeout_s=300).stdout):
        tcp: Pdu = {}
        for layer in packet:
            name = layer.get("name", "")
            fields = {field.get("name", ""): field for field in layer.iter("field")}
            if name == "tcp":
                tcp = fields
            elif name == "iscsi":
                pdus.append(tcp | fields)
            elif name.startswith("scsi"):
                pdus[-1] = fields | pdus[-1]
    return pdus
