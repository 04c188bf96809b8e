"""The command line. It parses and prints, and leaves the work to the library. Begin at `main.py`."""
