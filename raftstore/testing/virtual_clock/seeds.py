"""Gives nodes on the virtual clock the same election timeouts in every run of a test.

A node derives them from its incarnation, which must differ from that of every other start. So the seed is the test's
id, the node's id and the number of its start. It does not depend on the order in which threads start different nodes.
"""

import dataclasses
import itertools
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftstore.config import ClusterConfig
    from raftstore.node.environment import Environment
    from raftstore.system.clock import Clock


@contextmanager
def seeded_nodes(test_id: str) -> Iterator[None]:
    # not at the top, because a project's `conftest` may have to prepare these imports
    from raftstore.node.environment import PRODUCTION
    from raftstore.node.runtime import Runtime

    starts: defaultdict[str, Iterator[int]] = defaultdict(itertools.count)
    initialize = Runtime.__init__

    def initialize_with_seed(
        self: Runtime, config: ClusterConfig, node_id: str, insecure: bool, clock: Clock, environment: Environment
    ) -> None:
        if environment.random_bits is PRODUCTION.random_bits:  # The simulator brings its own.
            rng = Random(f"{test_id} {node_id} {next(starts[node_id])}")
            environment = dataclasses.replace(environment, random_bits=rng.getrandbits)
        initialize(self, config, node_id, insecure, clock, environment)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Runtime, "__init__", initialize_with_seed)
        yield
