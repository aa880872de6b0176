"""Check whether an iSCSI target is ready for a cluster, like Windows cluster validation.

`await validate(Options(parse_url("iscsi://...")))` returns a Report. `CHECKS` lists every check
with its description, standard reference and gates. This package works with any target, because it
uses only the client and none of the server's code.
"""

from .check import Check, Importance
from .checks import CHECKS
from .options import NODES_DEFAULT, NODES_MAXIMUM, NODES_MINIMUM, Options, node_names
from .report import CheckResult, Conclusion, Report, Verdict
from .run import validate

__all__ = [
    "CHECKS",
    "NODES_DEFAULT",
    "NODES_MAXIMUM",
    "NODES_MINIMUM",
    "Check",
    "CheckResult",
    "Conclusion",
    "Importance",
    "Options",
    "Report",
    "Verdict",
    "node_names",
    "validate",
]
