"""Network cards of QEMU guests. Each one reaches a single portal, and nothing else."""

PORTAL = "10.0.{card}.100:3260"  # the address at which the guest reaches a card's portal

# Runs for each connection. While the card is disconnected, it waits for up to a minute.
_CABLE = """#!/bin/sh
exec 2>/dev/null
for try in $(seq 300); do
    read -r portal < "$0.portal" && exec socat -b 65536 - "TCP:$portal"
    sleep 0.2
done
"""


def connect(folder, card, portal):
    """Connect a card to a server's portal, for all future connections."""
    (folder / f"card{card}.portal").write_text(f"{portal}\n", encoding="utf-8")


def disconnect(folder, card):
    """Let new connections wait for the next portal."""
    (folder / f"card{card}.portal").unlink(missing_ok=True)


def card_options(folder, card, *network):
    """Return QEMU's options for a card. `network` has more options of its network."""
    cable = folder / f"card{card}"
    cable.write_text(_CABLE, encoding="utf-8")
    cable.chmod(0o700)
    options = [
        *("user", f"id=net{card}", f"net=10.0.{card}.0/24", "restrict=on"),
        f"guestfwd=tcp:{PORTAL.format(card=card)}-cmd:{cable}",
        *network,
    ]
    device = f"virtio-net-pci,netdev=net{card},id=card{card}"
    return ["-netdev", ",".join(options), "-device", device]
