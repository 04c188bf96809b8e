"""Fetches and verifies the audit trails of nodes, and tells from them who owned a session."""
