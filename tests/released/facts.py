"""Facts about a public surface, and what is lost between two sets of them.

A fact is a path of words, such as ("command", "raftstore", "run", "--drain", "takes no value"). What a release offers
must stay, and what it requires of its callers must not grow.
"""

import re

ANY = "*"  # stands for the parts that could not be seen, as in an empty list
DEMANDS = "demands"
DATA_KEY = re.compile(r"vpn-\d|.*:.*|[A-Z_]+(\.[A-Z_]+)?|[\d.]+")  # node ids, addresses, names of events, numbers


def parents(fact):
    """Return the facts of which this one is a part. The first word alone is only a heading."""
    return [fact[:length] for length in range(2, len(fact))]


def completed(facts):
    """Return these facts together with their parents, as a set."""
    return {each for fact in map(tuple, facts) for each in (fact, *parents(fact))}


def json_facts(path, value):
    """Yield a fact for each key in a JSON value, and for the type of each plain value."""
    if isinstance(value, dict) and value and not any(map(DATA_KEY.fullmatch, value)):
        for key, inner in value.items():
            yield from json_facts((*path, key), inner)
    elif isinstance(value, list) and value:
        for inner in value:
            yield from json_facts(path, inner)
    elif value is None or isinstance(value, (dict, list)):
        yield (*path, ANY)
    elif isinstance(value, bool):
        yield (*path, "is true or false")
    else:
        yield (*path, "is a text" if isinstance(value, str) else "is a number")


def losses(old, new):
    """Return the facts that are gone or newly required, without the parts of what is gone."""

    def could_be_seen(fact):
        return fact[-1] != ANY and not any((*parent, ANY) in new for parent in parents(fact))

    gone = {fact for fact in old - new if DEMANDS not in fact and could_be_seen(fact)}
    demanded = {fact for fact in new - old if fact[-2] == DEMANDS and fact[:-2] in old}
    return {fact for fact in gone | demanded if gone.isdisjoint(parents(fact))}


def as_line(fact):
    heading, *words = fact
    return f"{heading}: {' > '.join(words)}"
