"""The web page of `raftstore page`: one self-contained file with its styles and scripts.

`server.py` serves it, and `watch.py` queries the nodes. `changes.py` carries out what `--manage` offers, and
`file_names.py` names the files that it hands out. The other modules turn the nodes' answers into parts of the page:

| part | on the server | in the browser |
|---|---|---|
| the verdict | `headline.py`, `confirmation.py` | `verdict.js`, `confirmation.js` |
| the lanes | `lanes.py`, `trails.py`, `leases.py`, `lapses.py` | `chart.js`, `lanes.js`, `zoom.js` |
| one session | `details.py`, `history.py` | `details.js` |
| the clients and the search | `clients.py`, `origins.py`, `search.py`, `scans.py` | `clients.js` |
| `--manage` | `changes.py` | `manage.js`, `editor.js`, `client_file.js`, `new_key.js` |

`page.js` polls the server. `dialogs.js` and `words.js` have what the scripts share.
"""

from importlib import resources

# in the order in which they run
SCRIPTS = (
    "lanes.js",
    "words.js",
    "chart.js",
    "zoom.js",
    "verdict.js",
    "confirmation.js",
    "clients.js",
    "details.js",
    "dialogs.js",
    "manage.js",
    "editor.js",
    "conflict.js",
    "client_file.js",
    "new_key.js",
    "page.js",
)


def _part(name: str) -> str:
    return (resources.files(__package__) / name).read_text(encoding="utf-8")


def lanes_script() -> str:
    """Return the script that draws each session's owners over time. Test run reports use it too."""
    return _part("lanes.js")


def page(nonce: str) -> str:
    """Return the page. The browser runs only scripts that carry the nonce."""
    script = "\n".join(map(_part, SCRIPTS))
    return _part("page.html").replace("@NONCE@", nonce).replace("@CSS@", _part("page.css")).replace("@JS@", script)
