# /etc/drbd.d/iscsi.res, identical on both servers. Written for DRBD 8.4, as in Debian 12's kernel.
resource iscsi {
    device /dev/drbd0;
    disk /dev/vdb;                  # an empty disk on each server
    meta-disk internal;

    net {
        protocol C;                 # acknowledge a write only when both servers have it
        ping-int 6;                 # in seconds
        timeout 50;                 # in tenths of a second; must be below ping-int and connect-int (10 s)
    }
    disk {
        # After losing its peer, a server suspends writes until the peer is fenced or barred from promotion.
        fencing resource-and-stonith;
        # Keep resynchronization short, because a returning server cannot take over until it is complete.
        al-extents 67;
        c-plan-ahead 0;
        resync-rate 200M;
    }
    handlers {
        fence-peer /usr/lib/drbd/crm-fence-peer.sh;
        after-resync-target /usr/lib/drbd/crm-unfence-peer.sh;
    }

    on node1 { address 198.51.100.11:7789; }
    on node2 { address 198.51.100.12:7789; }
}
