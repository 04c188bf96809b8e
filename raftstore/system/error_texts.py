"""The expected error messages of `ip`, `wg`, `nft` and `tc`, grouped by meaning.

These programs distinguish their errors only by message, so `programs.run` runs them in the "C" locale. Each constant
lists the substrings for one meaning. Pass it to `run` as `ignore`, or test an error against it with `says`.
"""

from collections.abc import Iterable

# any program
NO_PERMISSION = ("not permitted", "denied")
ANY_ERROR = ("",)

# ip link
NO_DEVICE = ("Cannot find device",)
UNKNOWN_DEVICE_TYPE = ("Unknown device type", "not supported")  # The kernel lacks the module.

# ip address, ip maddress
ADDRESS_EXISTS = ("File exists", "assigned")
MAC_ADDRESS_NOT_ADDED = ("exists", "Invalid argument")  # The device already has it, or has no multicast filter.

# ip route, ip neighbour, ip rule
ENTRY_EXISTS = ("File exists",)
ENTRY_IS_GONE = ("No such process", "No such file or directory", *NO_DEVICE)
NO_POLICY_ROUTING = ("not supported", "Dump terminated")  # The kernel is built without it for this IP version.

# wg
NO_WIREGUARD_DEVICE = ("not supported", "No such")
PORT_IN_USE = ("Address already in use",)  # `ip link set up` reports it too, because the device binds its port then.

# nft
NOT_IN_NFTABLES = ("No such file or directory", "not supported")  # The kernel lacks a module.
NFT_CRASHES = ("An old `nft` crashes on the sets of a newer `nft`",)  # It says nothing, so `programs.run` adds this.

# ip -batch
BATCH_LINE_FAILED = "Command failed"  # the prefix of a line that follows the real error and only gives its location


def says(error: Exception | str, texts: Iterable[str]) -> bool:
    """Return whether an error, or one line of it, contains one of these substrings."""
    return any(text in str(error) for text in texts)
