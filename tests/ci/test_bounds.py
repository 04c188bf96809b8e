"""The step `lowest` installs exactly the lower bounds of pyproject.toml."""

import pytest

from checks import bounds


@pytest.mark.parametrize(
    ("requirement", "constraint"),
    [
        ("click>=8.3.3", "click==8.3.3"),
        ("aiohttp>=3.14.3,<4", "aiohttp==3.14.3"),
        ("moto[ec2]>=5.2", "moto==5.2"),
        ("aioquic==1.12.*", "aioquic==1.12"),
        ("pysyncobj==0.3.17", "pysyncobj==0.3.17"),
    ],
)
def test_a_constraint_allows_only_the_lower_bound(requirement, constraint):
    assert bounds.lowest(requirement) == constraint


@pytest.mark.parametrize("requirement", ["click", "click<9", "click>8"])
def test_a_requirement_without_a_lowest_version_is_refused(requirement):
    with pytest.raises(ValueError, match=f"lower bound of {requirement} "):
        bounds.lowest(requirement)


def test_each_dependency_has_one_lower_bound():
    """Some are listed twice, and pip could not install both versions."""
    names = [constraint.partition("==")[0] for constraint in bounds.constraints()]
    assert len(names) == len(set(names))
    assert {"uvloop", "aetcd", "hatchling", "setuptools"} < set(names)
