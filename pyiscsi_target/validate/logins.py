"""How `validate` and `bench` log in to any target, and what they advise if they cannot."""

from ..client import ClientError, Credentials, Limits, LoginRefused, ProtocolViolated
from ..iscsi.constants import LoginStatus
from ..iscsi.keys import CRC32C, NONE

# A target selects the first value that it supports (RFC 7143 section 6.2.1).
DIGESTS_IF_REQUIRED = Limits(header_digest=f"{NONE},{CRC32C}", data_digest=f"{NONE},{CRC32C}")

ALLOW_NODES = (
    "allow the nodes' initiator names on the target, or pass allowed names with --initiator-name;"
    " for CHAP, use --chap-file"
)
_SEE_LOG = "check the target's log and try again"
_CHECK_MUTUAL = "check the target's log, and its name and secret for mutual CHAP"
_RAISE_LIMIT = "raise the session limit of the target, or close unused sessions"
# The advice for each login status (RFC 7143 section 11.13.5)
_ADVICE: dict[int, str] = {
    LoginStatus.INITIATOR_ERROR: "check the initiator name, and see the target's log for the cause",
    LoginStatus.TARGET_REMOVED: "the target was removed; check its name",
    LoginStatus.TOO_MANY_CONNECTIONS: _RAISE_LIMIT,
    LoginStatus.TARGET_ERROR: _SEE_LOG,
    LoginStatus.SERVICE_UNAVAILABLE: (
        "check that the target is enabled, and see its log for other causes"
    ),
    LoginStatus.OUT_OF_RESOURCES: _RAISE_LIMIT,
}


def login_advice(error: ClientError, credentials: Credentials | None) -> str:
    """Return advice for a failed login. `credentials` are the CHAP credentials that it used."""
    if isinstance(error, ProtocolViolated):
        is_mutual = credentials is not None and credentials.mutual_secret is not None
        return _CHECK_MUTUAL if is_mutual else _SEE_LOG
    if not isinstance(error, LoginRefused):
        # A target that has no room for a connection closes it without a status.
        return "check the target's connection limits, its log and the network"
    if error.status == LoginStatus.AUTHENTICATION_FAILURE:
        return _chap_advice(credentials)
    return _ADVICE.get(error.status, ALLOW_NODES)


def _chap_advice(credentials: Credentials | None) -> str:
    if credentials is None:
        return "use --chap-file with the CHAP name and secret that the target expects"
    # The status is the same for a wrong secret and for a target that does not use the method.
    method = "CHAP" if credentials.mutual_secret is None else "mutual CHAP"
    return (
        f'check that the target uses {method} with the name "{credentials.name}" and this secret,'
        " and reload the target if its settings have changed"
    )
