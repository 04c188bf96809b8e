"""Which tests `pytest --costs` lists."""

from tests.plugins.costs import too_expensive
from tests.plugins.tiers import essential


def test_a_function_is_judged_by_the_average_of_its_cases():
    table = {f"a.py::test_table[{row}]": 0.01 for row in range(300)} | {"a.py::test_table[first]": 1}
    seeds = {"a.py::test_seeds[1]": 0.125, "a.py::test_seeds[2]": 0.375}
    assert too_expensive(table | seeds, limit_s=0.1) == {"a.py::test_seeds": 0.25}


def test_a_file_keeps_its_cheapest_function_unless_that_costs_much():
    costs_s = {"a.py::test_short": 0.2, "a.py::test_long": 0.3, "b.py::test_only[1]": 0.4, "b.py::test_only[2]": 0.4}
    assert too_expensive(costs_s, limit_s=0.1) == {"a.py::test_long": 0.3, "b.py::test_only": 0.4}


def test_an_essential_case_is_never_listed():
    costs_s = dict.fromkeys([*essential(), "a.py::test_other"], 9.0)
    assert too_expensive(costs_s, limit_s=0.1) == {"a.py::test_other": 9.0}
