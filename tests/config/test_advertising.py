"""Warnings about `advertise` addresses that only hosts behind port forwarding can use."""

import pytest

from pyiscsi_target.config.advertising import unused_advertised_addresses
from tests.support.servers.live import config_of


@pytest.mark.parametrize(
    ("portals", "advertise", "warned"),
    [
        (["0.0.0.0:3260"], ["10.0.2.2:3260"], True),
        (["0.0.0.0:3260"], ["127.0.0.1:13260"], True),
        (["127.0.0.1:3260", "192.0.2.1:3260"], ["10.0.2.2:3260"], True),
        (["127.0.0.1:3260", "[::1]:3260"], ["10.0.2.2:3260"], False),
        (["0.0.0.0:3260"], ["192.0.2.10:3260"], False),  # behind NAT
        (["0.0.0.0:3260"], [], False),
    ],
)
def test_ineffective_advertised_address_gets_a_warning(tmp_path, portals, advertise, warned):
    config = config_of(tmp_path, server={"portals": portals, "advertise": advertise})
    assert bool(list(unused_advertised_addresses(config.server))) == warned
