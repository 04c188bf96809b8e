"""The routing results of the first release."""

from __future__ import annotations

import json
from pathlib import Path

VECTORS = json.loads(Path(__file__).with_name("vectors_07bbe2d.json").read_text())
