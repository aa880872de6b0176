"""Portals and ports keep their numbers when the lists in the config change."""

import pytest

from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.server.identity.port_numbers import number_portals, number_ports
from pyiscsi_target.state.store import StateError, StateStore

A, B, C = (Endpoint("192.0.2.1", port) for port in (3260, 3261, 3262))
FREE = Endpoint("127.0.0.1", 0)


@pytest.fixture
def store(tmp_path):
    opened = StateStore(tmp_path)
    yield opened
    opened.close()


def test_portals_are_first_numbered_in_list_order(store):
    assert number_portals([B, A, C], store) == [1, 2, 3]


def test_numbers_survive_reordering(store):
    number_portals([A, B, C], store)
    assert number_portals([C, A, B], store) == [3, 1, 2]


def test_a_new_portal_at_the_front_gets_a_new_number(store):
    number_portals([A, B], store)
    assert number_portals([C, A, B], store) == [3, 1, 2]


def test_a_replaced_address_keeps_the_number(store):
    number_portals([A, B], store)
    assert number_portals([C, B], store) == [1, 2]
    assert number_portals([B, A, C], store) == [2, 3, 1]


def test_portals_with_port_0_get_distinct_numbers(store):
    assert number_portals([FREE, A, FREE], store) == [1, 2, 3]
    assert number_portals([FREE, FREE, A], store) == [1, 3, 2]


def test_invalid_stored_numbers_are_rejected(store):
    store.save("portals", {"numbers": {"192.0.2.1:3260": None}})
    with pytest.raises(StateError, match="portals"):
        number_portals([A], store)


def test_each_target_has_a_port_at_each_portal(store):
    ports = number_ports(["iqn.a", "iqn.b"], [1, 2], store)
    assert ports == {("iqn.a", 1): 1, ("iqn.a", 2): 2, ("iqn.b", 1): 3, ("iqn.b", 2): 4}


def test_ports_keep_their_numbers_when_others_are_added(store):
    number_ports(["iqn.a"], [1], store)
    ports = number_ports(["iqn.b", "iqn.a"], [2, 1], store)
    assert ports[("iqn.a", 1)] == 1
    assert sorted(ports.values()) == [1, 2, 3, 4]


def test_a_target_that_is_renamed_keeps_its_ports(store):
    number_ports(["iqn.a", "iqn.b"], [1], store)
    assert number_ports(["iqn.c", "iqn.b"], [1], store) == {("iqn.c", 1): 1, ("iqn.b", 1): 2}
