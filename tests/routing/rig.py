"""A sample placement, and a parser for its routing maps."""

import re

from raftstore.routing import FORMS, Placement

PLACEMENT = Placement({"vpn-1": 1, "vpn-2": 3, "vpn-3": 0})


def entries(form: str) -> list[tuple[str, str]]:
    """The pattern and the node of every line, parsed as the load balancer would."""
    lines = FORMS[form](PLACEMENT).splitlines()
    if form == "haproxy":
        return [(line.split()[0], line.split()[1]) for line in lines if not line.startswith("#")]
    found = [re.fullmatch(r'    "~(.*)" (\S+);', line) for line in lines]
    return [(match[1], match[2]) for match in found if match]
