"""A `FrozenMap` is indistinguishable from a dictionary that is copied for each change."""

import random

import pytest

from raftstore.ownership import frozen_map
from raftstore.ownership.frozen_map import FrozenMap

NAMES = "abcdef"


@pytest.mark.parametrize("seed", range(20))
def test_each_version_keeps_the_entries_and_the_order_of_a_dictionary(monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(frozen_map, "RECENT_CHANGES_MAX", rng.choice((1, 4, 128)))
    versions = [(FrozenMap({"a": b"0"}), {"a": b"0"})]
    for _ in range(60):
        frozen, model = rng.choice(versions[-2:])
        changes = [(rng.choice(NAMES), rng.choice((None, b"", b"1", b"2"))) for _ in range(rng.randint(0, 3))]
        model = dict(model)
        for name, value in changes:
            if value is None:
                model.pop(name, None)
            else:
                model[name] = value
        versions.append((frozen.changed(changes), model))
    for frozen, model in versions:
        assert [frozen.get(name, 0) for name in NAMES] == [model.get(name, 0) for name in NAMES]
        assert ([name in frozen for name in NAMES], len(frozen)) == ([name in model for name in NAMES], len(model))
        assert (list(frozen.items()), list(reversed(frozen))) == (list(model.items()), list(reversed(model)))
        assert model == frozen == frozen.copy()
        assert (frozen | {"a": 1}, {"a": 1} | frozen) == (model | {"a": 1}, {"a": 1} | model)


def test_only_a_few_changes_copy_all_entries():
    versions = [FrozenMap()]
    for number in range(10 * frozen_map.RECENT_CHANGES_MAX):
        versions.append(versions[-1].changed([(str(number), b"")]))
    assert len({id(version._base) for version in versions}) == 10
