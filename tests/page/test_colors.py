"""The gateways' colors on the page are distinguishable, including for color-blind users."""

import math
import re
from importlib import resources
from itertools import combinations

import pytest

# The transformation of linear RGB in the model of Machado, Oliveira and Fernandes, at full severity.
VISIONS = {
    "usual": ((1, 0, 0), (0, 1, 0), (0, 0, 1)),
    "protanopia": ((0.152, 1.053, -0.205), (0.115, 0.786, 0.099), (-0.004, -0.048, 1.052)),
    "deuteranopia": ((0.367, 0.861, -0.228), (0.280, 0.673, 0.047), (-0.012, 0.043, 0.969)),
    "tritanopia": ((1.256, -0.077, -0.179), (-0.078, 0.931, 0.148), (0.005, 0.691, 0.304)),
}
TO_XYZ = ((0.4339, 0.3762, 0.1899), (0.2126, 0.7152, 0.0722), (0.0177, 0.1095, 0.8728))  # as fractions of white
DISTANCE_MIN = 15  # in CIELAB, where about 2 is a just-noticeable difference
CONTRAST_MIN = 4.5  # what WCAG requires for small text


@pytest.fixture(params=["light", "dark"])
def colours(request):
    style = (resources.files("raftstore.page") / "page.css").read_text()
    if request.param == "light":
        style = style.partition("@media")[0]
    return dict(re.findall(r"--([\w-]+): #([0-9a-f]{6});", style))


def gateways(colours):
    found = [name for name in colours if name.startswith("gateway-")]
    assert len(found) == 6
    return found


def xyz(colour, vision="usual"):
    shares = [part / 255 for part in bytes.fromhex(colour)]
    values = [share / 12.92 if share <= 0.04045 else ((share + 0.055) / 1.055) ** 2.4 for share in shares]
    for matrix in (VISIONS[vision], TO_XYZ):
        values = [min(1, max(0, sum(a * b for a, b in zip(row, values, strict=True)))) for row in matrix]
    return values


def lab(colour, vision):
    x, y, z = (value ** (1 / 3) if value > 0.008856 else 7.787 * value + 16 / 116 for value in xyz(colour, vision))
    return 116 * y - 16, 500 * (x - y), 200 * (y - z)


@pytest.mark.parametrize("vision", VISIONS)
def test_gateway_colors_differ_from_each_other_from_alerts_and_from_the_background(colours, vision):
    for one, other in combinations([*gateways(colours), "accent", "paper"], 2):
        assert math.dist(lab(colours[one], vision), lab(colours[other], vision)) >= DISTANCE_MIN, (one, other)


def test_the_name_on_a_bar_is_readable(colours):
    for name in gateways(colours):
        darker, lighter = sorted(xyz(colours[each])[1] for each in (name, name.replace("gateway", "on")))
        assert (lighter + 0.05) / (darker + 0.05) >= CONTRAST_MIN, name
