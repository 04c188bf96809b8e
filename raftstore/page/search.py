"""Compares what a person types into the search field with the names, labels and addresses of clients."""

import unicodedata
from contextlib import suppress
from ipaddress import ip_interface

# Phones replace the characters on the right with those on the left as one types.
_PLAIN = str.maketrans("\u2018\u2019\u02bc\u00b4`\u201c\u201d\u201e\u2010\u2011\u2013\u2014", "'''''\"\"\"----")
_IGNORED = ("Mn", "Cf")  # the Unicode categories of accents, and of invisible marks and joiners


def folded(text: str) -> str:
    """Return the text without the differences in case, accents, quotes and spaces that a searcher does not mean."""
    text = text.translate(_PLAIN)
    if not text.isascii():
        parts = unicodedata.normalize("NFKD", text)
        text = "".join(part for part in parts if unicodedata.category(part) not in _IGNORED)
    return " ".join(text.casefold().split())


class Search:
    """One search. `10.8.0.1` is also part of `10.8.0.12`, whereas `10.8.0.1/32` is only that address."""

    def __init__(self, typed: str) -> None:
        text = folded(typed)
        self._words = text.split()
        self._address: str | None = None  # in the spelling in which addresses are stored
        with suppress(ValueError):
            self._address = str(ip_interface(text.strip("[]")).ip)

    def finds(self, texts: tuple[str, ...], addresses: tuple[str, ...]) -> bool:
        """Whether it is one of these addresses in any spelling, or one address or text contains all of its words."""
        return self._address in addresses or any(self._is_in(folded(text)) for text in (*texts, *addresses))

    def finds_session(self, session_id: str, address: str | None) -> bool:
        """Whether it finds a session with this id, whose client is at this address and port."""
        return self.finds((session_id, address or ""), ())

    def _is_in(self, text: str) -> bool:
        return all(word in text for word in self._words)
