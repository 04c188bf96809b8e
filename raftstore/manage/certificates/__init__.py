"""Issues and revokes certificates, and replaces the certificate authority."""
