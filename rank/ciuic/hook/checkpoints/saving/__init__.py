"""Follows a script's saves from the call that writes them to the report that the agent reads.

1. `nesting.py` hides the saves within another one, and `buffers.py` finds the files of one that goes through a buffer.
2. `loops.py` decides whether a plain loop's file belongs to its checkpoint, and `directories.py` tells the agent where
   to look.
3. `reports.py` reports the beginning and the end of the save, with the files that `resume_files.py` has noted.

`unprotected.py` reports the other saves, which are lost with the pod, and `exports.py` finds the files of an export.
"""
