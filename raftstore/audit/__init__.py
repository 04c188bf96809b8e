"""The audit trail: every event of the replicated log, exactly once, in JSON Lines files.

`trail.py` writes the trail of a running node, `files.py` manages its newest files, and `ending.py` determines what a
crash left at the end of one. `compression.py` compresses closed files into the format of `gzip_blocks.py`,
`retention.py` deletes the oldest, and `growth.py` predicts how much space the others will take. `archive.py` moves them
away, and `archived.py` remembers that. `losses.py` remembers which files have lost events to another program.

`lines.py` defines the lines, and `layouts.py` their columns. `read.py` serves events to readers that follow the trail.
`search.py` finds the events and the owners of one session, and `backwards.py` its last events within fixed limits.
`verify.py` checks the files of one node, and compares those of two. `agreement.py` determines which of several nodes
agree. `heads.py` signs the end of a trail. A signed head that is stored elsewhere proves later that the trail was not
rewritten. `copies.py` tells an inexact copy of a file from a damaged one, and `addresses.py` describes the client
address in an event.

`raftstore/node/http/audit_files.py` serves the files, and `raftstore/manage/audit/` fetches them on an auditor's
machine.
"""
