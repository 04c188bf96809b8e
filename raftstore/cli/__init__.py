"""The command line. Start with `main.py`, which lists the commands and their modules.

Commands share their options (`target.py`, `paths.py`), output (`output.py`) and exit handling (`exits.py`).
"""
