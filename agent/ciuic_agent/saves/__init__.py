"""Protects what a script writes to its directories. docs/design/checkpoints.md explains the rules.

A save is declared by an adapter, a marker or `checkpoint.pattern`. Otherwise the directory is mirrored. `source.py` is
the entry point, and a save passes through the other modules in this order:

1. In each pod, `watcher.py` lists the `disk.py`, reads what `processes.py` reports, and gives both to `tracker.py`.
   `outputs.py` adds the other files of a plain loop's output directory.
2. In slot 0, `coordinator.py` collects the views of all pods, and `rules.py` decides that a save is complete.
3. Each pod keeps its part in `staging.py` until it is uploaded. `collector.py` takes automatic saves instead.

Updates store the other changes between two saves, and the directories as the last process has left them.

When the command has ended, `result_upload.py` also stores what `result_search.py` finds outside the directories.

After a restart, `restore.py` continues:

4. `plan.py` finds each file of the selected checkpoint, and `confinement.py` checks where it may be written.
5. `directories.py` writes what is missing, and changes the files that `file_policy.py` selects. `ownership.py` has the
   evidence for that.
6. `resume.py` reports whether the script has loaded it.

`relocation.py` translates the paths of a local run whose project is now in another directory.
"""
