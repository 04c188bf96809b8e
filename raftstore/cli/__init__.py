"""The command line. Begin at `main.py`, which lists the commands and their modules.

Commands share their options (`target.py`, `paths.py`), their printing (`output.py`) and their endings (`exits.py`).
"""
