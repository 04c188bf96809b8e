"""Fixtures for the tests of the doctor."""

from tests.doctor.rig import config, host  # noqa: F401
