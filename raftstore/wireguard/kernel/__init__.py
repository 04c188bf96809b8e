"""What a WireGuard gateway configures in the kernel, and what it reads from it. Start with `data_path.py`."""
