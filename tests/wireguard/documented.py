"""Reads the recipes of docs/run/firewalls.md and docs/run/networks.md, and applies them."""

import re
import tomllib
from pathlib import Path

FIREWALLS_PAGE = Path(__file__).parents[2] / "docs/run/firewalls.md"
# Each host has its own mounts, so ufw works on a copy of its files.
UFW = "cp -a /etc/ufw /run/wireguard/ufw; mount --bind /run/wireguard/ufw /etc/ufw; ufw --force enable"


def rules_of_the_page(firewall):
    section = FIREWALLS_PAGE.read_text().split(f"\n## {firewall}\n")[1]
    rules = re.search(r"```text\n(.*?)```", section, re.DOTALL)[1].replace("eth0", "outer").replace("eth1", "inner")
    return f"nft -f - <<'END'\n{rules}END" if rules.startswith("table") else rules


ROOT = Path(__file__).parents[2]
NETWORKS_PAGE = ROOT / "docs/run/networks.md"


def blocks(heading, language, page=NETWORKS_PAGE):
    """Return the code blocks in this language that appear directly under a heading."""
    section = re.split(r"^#+ ", re.split(rf"^#+ {re.escape(heading)}\n", page.read_text(), flags=re.M)[1], flags=re.M)[
        0
    ]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def start(net, mode, *headings):
    """Start the gateways with the keys that the page shows at the top and under these headings."""
    examples = [example for name in ("Which network do you have?", *headings) for example in blocks(name, "toml")]
    keys = {}
    for example in examples:
        table = tomllib.loads(example)
        keys |= table.get("wireguard", table)
    net.start(**keys | {"mode": mode, "clients": tuple(keys["clients"])})


def move(net, gateway):
    net.attract(gateway)
    net.serve_at(gateway)
