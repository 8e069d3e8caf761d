"""Decides whether a script resumes, puts back what its checkpoint lacks, and checks the result.

docs/design/resumes.md follows one resume through these modules, in this order:

1. Repeat: `seeds` gives a new interpreter the random numbers of the one that saved. If `draws` shows that the script
   uses them, and it skips a finished training, `skipped_stages` asks for a restart with a new seed.
2. Recognize: `training_facts` and `data_digest` describe the model and the data. `training_stages` finds the restored
   stage that a new one continues, and `training_changes` says how they differ.
3. Decide: `decision` gives the stage its checkpoint, refuses it, or ends the process.
4. Load: `restored` fetches the files, and `loads` reports what was loaded. `object_state` puts back what training has
   changed in the script's own objects, with the help of `clocks`, and `data_state` in its datasets. Both read the
   script's classes with `own_code`. The ranks tell each other through `mailbox` which tensors they have in common.
5. Check: `verification` compares `state_digest` and `batch_digest` with those of the save. Where no directory is
   watched, `local_evidence` shows that a script has continued by itself.

Every interpreter of a script loads this package for `seeds`, so it imports nothing here.
"""
