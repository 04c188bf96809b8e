"""Re-saves a text as editors, web pages and other systems do, without changing its meaning to a reader."""

import codecs
import re

ENCODINGS = {
    "utf-8": lambda text: text.encode(),
    "utf-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16-be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: f"  {text}".encode("utf-16-be"),
    "utf-16-le without a mark": lambda text: f"  {text}".encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "windows": lambda text: text.replace("\u200b", "").replace("\u202f", " ").encode("cp1252") + b"\x1a",
}
NEWLINES = ("\n", "\r\n", "\r", "\r\r\n")
MARGINS = ("", "", "  ", "\t", "\xa0", "\u200b")
EMPTY_LINES = ("", " \t", "# geändert", "\xa0")
LINE_ENDS = ("", " ", " # ok")
SPACES = (" ", "\xa0", "\u202f")


def as_edited(text, encoding, rng):
    """Return the bytes with different margins, unquoted spaces and line endings. The final newline may be missing."""
    space, newline = rng.choice(SPACES), rng.choice(NEWLINES)
    text = re.sub(r'"[^"\n]*"| ', lambda found: space if found[0] == " " else found[0], text)
    lines = [rng.choice(MARGINS) + line + rng.choice(MARGINS) for line in text.removesuffix("\n").split("\n")]
    return ENCODINGS[encoding](newline.join(lines) + rng.choice([newline, ""]))


def with_comments(text, rng):
    """Return the text with empty lines and comments, between its lines and at their ends."""
    lines = ["# saved"]
    for line in text.splitlines():
        lines += rng.sample(EMPTY_LINES, rng.choice((0, 0, 0, 1, 2)))
        lines.append(line + rng.choice(LINE_ENDS))
    return "\n".join(lines)
