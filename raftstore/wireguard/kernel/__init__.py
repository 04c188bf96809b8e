"""What a WireGuard gateway sets up in its machine's kernel, and what it reads there. Begin at `data_path.py`."""
