"""Leaves a part of a large table of cases to the step `variants` of .ci/deep. A file that you name still runs all."""

from collections.abc import Sequence

import pytest


def with_variants(cases: Sequence, turn: int = 0) -> list:
    """Mark two of every three `pytest.param` as variants. Each of the turns 0, 1 and 2 spares another third."""
    return [
        case if number % 3 == turn else pytest.param(*case.values, id=case.id, marks=pytest.mark.variant)
        for number, case in enumerate(cases)
    ]
