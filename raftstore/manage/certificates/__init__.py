"""Issues certificates (`issuing.py`), revokes them (`revocation.py`), and replaces their CA (`rotation.py`)."""
