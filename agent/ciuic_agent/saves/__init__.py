"""Protects what a script writes to its directories. docs/design/checkpoints.md explains the rules.

A save is declared by an adapter, a marker or `checkpoint.pattern`, or the hook sees it. Otherwise the directory is
mirrored. `source.py` is the entry point, and `attempt.py` runs these packages for one attempt:

- `restore/` prepares the directories before the ranks start.
- `watch/` makes a checkpoint of each complete save. Updates store the other changes between two saves, and the
  directories as the last process has left them.
- `requested/` has the script save before a stop and automatically.

`publication.py` copies the results of a completed job to `results/`.

The other modules serve several of them. `disk.py` lists the directories, `processes.py` reads what the hook reports,
and `staging.py` holds a part until it is uploaded. `patterns.py` and `exclusions.py` judge paths, and `named_paths.py`
finds those in the command. `periods.py` tells when a file was written, `evidence.py` by whom, and `file_policy.py`
whether the agent may change it. `resume_files.py` chooses the file from which a plain loop resumes, and
`states.py` adds what the hook keeps apart from a framework's save.
"""
