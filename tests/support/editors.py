"""Re-saves a text as editors, web pages and other systems do, without changing its meaning to a reader."""

import re

ENCODINGS = ("utf-8", "utf-8-sig")
IN_CP1252 = "# ge\udce4ndert"  # `as_edited` saves this comment with the single byte 0xE4.
NEWLINES = ("\n", "\r\n", "\r", "\r\r\n")
MARGINS = ("", "", "  ", "\t", "\xa0", "\u200b")
EMPTY_LINES = ("", " \t", "# geändert", IN_CP1252, "\xa0")
LINE_ENDS = ("", " ", " # ok")
SPACES = (" ", "\xa0", "\u202f")


def as_edited(text, encoding, rng):
    """Return the bytes with different margins, unquoted spaces and line endings. The final newline may be missing."""
    space, newline = rng.choice(SPACES), rng.choice(NEWLINES)
    text = re.sub(r'"[^"\n]*"| ', lambda found: space if found[0] == " " else found[0], text)
    lines = [rng.choice(MARGINS) + line + rng.choice(MARGINS) for line in text.removesuffix("\n").split("\n")]
    return (newline.join(lines) + rng.choice([newline, ""])).encode(encoding, "surrogateescape")


def with_comments(text, rng):
    """Return the text with empty lines and comments, between its lines and at their ends."""
    lines = ["# saved"]
    for line in text.splitlines():
        lines += rng.sample(EMPTY_LINES, rng.choice((0, 0, 0, 1, 2)))
        lines.append(line + rng.choice(LINE_ENDS))
    return "\n".join(lines)
