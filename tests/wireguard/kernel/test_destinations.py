"""A client reaches only what it was given, whatever its own AllowedIPs say."""

import pytest

pytestmark = pytest.mark.real_clock

LISTED = ("10.20.0.100/32", "fd02::100/128")
UNLISTED = ("10.20.0.101", "fd02::101")
METADATA = ("169.254.169.254", "168.63.129.16", "fd00:ec2::254", "fd20:ce::254")
