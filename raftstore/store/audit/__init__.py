"""The audit trail: every event of the replicated log in files of JSON lines, none missing and none twice.

`trail.py` writes the trail of a running node, `files.py` knows its files, and `ending.py` tells what a crash has left
at the end of one. `lines.py` defines the lines, and `layouts.py` their columns. `read.py` gives the events to those who
follow them. `search.py` finds the events and the owners of one session. `verify.py` checks the files of one node, and
compares those of two. `agreement.py` tells which of several nodes agree. `heads.py` signs the end of a trail. Whoever
keeps that elsewhere can prove later that nobody has rewritten the trail.

`raftstore/store/admin/audit_files.py` serves the files, and `raftstore/manage/audit/` fetches them on an auditor's
machine.
"""
