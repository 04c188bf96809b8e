"""Decides when a certificate is due for renewal."""

from datetime import datetime, timedelta

from cryptography import x509

RENEW_BEFORE = timedelta(days=30)  # Warnings start at most this long before a certificate expires.
# They also wait for this last fraction of its lifetime. Automatic renewers usually act when a third is left.
RENEW_SHARE = 0.1


def warning_period(lifetime: timedelta) -> timedelta:
    """Return how long before its expiry the warnings about a certificate start."""
    return min(RENEW_BEFORE, lifetime * RENEW_SHARE)


def renewal_time(cert: x509.Certificate) -> datetime:
    """Return when the warnings about this certificate start."""
    return cert.not_valid_after_utc - warning_period(cert.not_valid_after_utc - cert.not_valid_before_utc)


def format_time(time_utc: datetime) -> str:
    """Format a certificate timestamp. It includes the minute, because some certificates last only hours."""
    return f"{time_utc:%Y-%m-%d %H:%M} UTC"
