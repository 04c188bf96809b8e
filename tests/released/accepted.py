"""What a release offered and this checkout does not, on purpose.

For each commit, each reason has the lines that test_surface.py would otherwise report. A line that is no longer a loss
fails the test too, so this list cannot excuse a later break. Nothing is added here to make a test pass: see "What was
released stays" in CONTRIBUTING.md.
"""

ACCEPTED = {}


def accepted_losses(release):
    return {line for lines in ACCEPTED.get(release.commit, {}).values() for line in lines}
