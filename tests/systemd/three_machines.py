"""The commands of docs/embed/three-machines.md."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/embed/three-machines.md"


def steps_of(heading):
    """Return where each block runs, and its commands: those of the introduction, and then those of this section."""
    introduction, *sections = PAGE.read_text().split("\n## ")
    [section] = (one for one in sections if one.startswith(f"{heading}\n"))
    return re.findall(r"```sh\n# on (.*?)\n(.*?)```", introduction + section, re.DOTALL)
