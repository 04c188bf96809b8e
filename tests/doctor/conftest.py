"""Fixtures for the doctor tests."""

from tests.doctor.rig import config, host  # noqa: F401
