"""Puts the files of a checkpoint back into the script's directories before an attempt. `joint.py` is the entry point.

1. `plan.py` finds each file of the selected checkpoint, and `confinement.py` checks where it may be written.
2. `preparer.py` writes what is missing, and changes the files that `file_policy.py` selects.
3. `observer.py` reports whether the script has loaded the checkpoint.

`relocation.py` translates the paths of a local run whose project is now in another directory.
"""
