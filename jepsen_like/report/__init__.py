"""The pages and plots of a run: the verdict with its reasons, and the owners of each session over time.

A report needs only the directory of the run. If a piece is missing or damaged, the page says which and shows the rest.
"""

from jepsen_like.report.pages import write_report

__all__ = ["write_report"]
