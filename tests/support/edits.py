"""What editors, shells and web pages do to a text file without changing its meaning."""

ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")


def edited(text, rng):
    """Return the bytes of the text, with blank lines, comments, odd spaces, and any line ends and encoding."""
    lines = []
    for line in text.splitlines():
        lines += rng.sample(["", " \t", "# geändert", "\xa0"], rng.choice((0, 0, 0, 1, 2)))
        lines.append(rng.choice(("", "    ", "\t", "\xa0", "\u200b")) + line + rng.choice(("", " ", "\u200b", " # ok")))
    end = rng.choice(("\n", "\r\n", "\r"))
    return f"# saved{end}{end.join(lines)}{rng.choice(('', end))}".encode(rng.choice(ENCODINGS))
