"""Finds, uploads and restores the checkpoints that a custom script saves in a directory.

`source.py` is the entry point. A save passes through the other modules in this order:

1. `processes.py` reads what the script's processes report, and `watcher.py` lists the files.
2. `changes.py` follows the files, with the help of `series.py` and `contents.py`. `saves.py` decides that a save is complete.
3. `volume.py` *stages* it: it links or copies the files, so that the script can delete or overwrite its own.
4. `parts.py` divides the staged files among the pods for the upload, and `announcements.py` informs pods on other volumes.

After a restart:

5. `restore_plan.py` finds each file of the selected checkpoint, and `confinement.py` checks where it may be written.
6. `restore.py` moves unfinished saves aside and puts the files in place.
7. `resume.py` observes whether the script loads them.
"""
