"""Finds each complete save in a script's directories while it runs, and holds its files until they are uploaded.

1. In each pod, `watcher.py` lists the disk, reads what `processes.py` reports, and gives both to `tracker.py`.
   `outputs.py` adds the other files of a plain loop's output directory, and `databases.py` backs up open databases.
2. In pod 0, `coordinator.py` collects the views of all pods, and `completion.py` decides that a save is complete.
3. Each pod describes its part with `parts.py`, and keeps it in `staging.py` until it is uploaded.

`records.py` notes what a restart might have to undo. Without a store, `unprotected.py` finds the saves that are
lost with the pod.
"""
