"""Login Responses: sequence numbers, the TSIH, and rejections."""

import pytest

from pyiscsi_target.iscsi.constants import TRANSIT, LoginStatus
from pyiscsi_target.iscsi.pdu import LoginRequest, LoginResponse
from pyiscsi_target.iscsi.target.login_responses import LOGIN_REQUESTS_MAX, LoginPhase
from pyiscsi_target.iscsi.target.responses import ResponseWriter
from pyiscsi_target.iscsi.text import ProtocolError, encode_pairs
from tests.support.protocol.engine import ISID, Policy, Randomness, names
from tests.support.protocol.pdus import decode_stream

STAY, FINISH = 0x04, TRANSIT | 0x07
FIRST_STAT_SN = 0xFFFFFFFF
WRAP = 1 << 32


class LoginDriver:
    def __init__(self, **policy):
        self.writer = ResponseWriter(0)
        self.phase = LoginPhase(Policy(**policy), Randomness(), self.writer)

    def send(self, flags, data=b"", **header):
        request = LoginRequest(flags=flags, isid=ISID, itt=4, cid=1, cmd_sn=50, **header)
        request.exp_stat_sn = FIRST_STAT_SN
        self.login_result = self.phase.receive(request, data)
        return self.sent()

    def sent(self):
        stream = b"".join(self.writer.outgoing)
        self.writer.outgoing.clear()
        return decode_stream(stream)


def response_of(answers):
    ((response, _),) = answers
    assert isinstance(response, LoginResponse)
    return response


NAMES = encode_pairs(names())


def test_each_request_gets_one_numbered_response():
    driver = LoginDriver()
    responses = [response_of(driver.send(STAY, data)) for data in (NAMES, b"", b"")]
    assert [each.stat_sn for each in responses] == [FIRST_STAT_SN, 0, 1]
    for response in responses:
        assert (response.isid, response.itt, response.tsih) == (ISID, 4, 0)
        assert (response.version_max, response.version_active, response.status) == (0, 0, 0)
        assert response.exp_cmd_sn == 50


def test_the_last_response_waits_for_accept():
    driver = LoginDriver(queue_depth=9)
    assert driver.send(FINISH, NAMES) == []
    assert driver.login_result is not None
    assert driver.phase.accept(77) is driver.login_result
    response = response_of(driver.sent())
    assert (response.flags, response.tsih, response.status) == (FINISH, 77, 0)
    assert (response.exp_cmd_sn, response.max_cmd_sn) == (50, 58)


@pytest.mark.parametrize("cmd_sn", [0, WRAP - 1, WRAP - 4])
def test_the_window_wraps(cmd_sn):
    driver = LoginDriver(queue_depth=8)
    driver.phase.receive(LoginRequest(flags=FINISH, cmd_sn=cmd_sn), NAMES)
    driver.phase.accept(1)
    response = response_of(driver.sent())
    assert (response.exp_cmd_sn, response.max_cmd_sn) == (cmd_sn, (cmd_sn + 7) % WRAP)


@pytest.mark.parametrize("status", [LoginStatus.OUT_OF_RESOURCES, LoginStatus(0x020A)])
def test_rejection_responds_to_the_last_request(status):
    driver = LoginDriver()
    driver.send(FINISH, NAMES, tsih=3)
    driver.phase.refuse(ProtocolError("rejected by the test", status=status))
    response = response_of(driver.sent())
    assert (response.status, response.flags, response.tsih) == (status, 0x04, 3)
    assert (response.isid, response.itt) == (ISID, 4)


def test_there_is_no_response_without_a_request():
    driver = LoginDriver()
    assert not driver.phase.begun
    driver.phase.refuse(ProtocolError("rejected by the test"))
    assert driver.sent() == []


def test_the_number_of_requests_is_limited():
    driver = LoginDriver()
    driver.send(STAY, NAMES)
    for _ in range(LOGIN_REQUESTS_MAX - 1):
        driver.send(STAY)
    with pytest.raises(ProtocolError, match="more than 64"):
        driver.send(STAY)


def test_request_after_the_final_one_is_rejected():
    driver = LoginDriver()
    driver.send(FINISH, NAMES)
    with pytest.raises(ProtocolError):
        driver.send(FINISH)
