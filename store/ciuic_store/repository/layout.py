"""Builds the object keys of a run. The run's prefix contains:

claims/                                       the jobs that have owned the run
starts/<attempt>                              a new run began here, and lower attempts belong to earlier runs
pins/                                         the checkpoints that users, forks, exports and jobs protect
code/                                         the code snapshots of jobs with `spec.code`, and their package versions
fingerprint.json                              the settings of the built-in trainer's last start; it is overwritten
attempts/<attempt>.<uid>.json                 its parent and restored checkpoint; written before its first manifest
steps/<step>.a<attempt>.<uid>/rank-%05d       a shard of the built-in trainer
steps/<step>.a<attempt>.<uid>/rank-%05d-<crc> a shard of a script, which is the index of a pod's files
steps/<step>.a<attempt>.<uid>/rank-%05d.json  the shard's size and checksums; written after the shard
steps/<step>.a<attempt>.<uid>/batch-%05d      the digests of a pod's next batches; optional, and written later
manifests/<step>.a<attempt>.<uid>.json        commits the checkpoint; written after all shard records
chunks/<slot>/<step>.a<attempt>.<uid>.<id>    contents of files; written before the first index that refers to them
mirror/<attempt>.<uid>/<slot>.json            the index of a pod's files since the last checkpoint; it is overwritten
mirror/<attempt>.<uid>/<slot>.final.json      the same, after the last process of the attempt had ended
mirror/<attempt>.<uid>/<slot>.results.json    the index of the files that the pod has left outside its directories
mirror/<attempt>.<uid>/<slot>.omitted.json    the files that this index lacks; written before it
results/                                      the last successful script's files; see `ciuic_store.results`
export/                                       the built-in trainer's model, unless `training.export.path` is set
diagnostics/a<attempt>/                       what the pods collected about a stall or a failure
logs/                                         the files of experiment trackers
archive/                                      each job's summary, log and curves; see `ciuic_store.run_archive`

No job can overwrite another's data, because `<uid>` is the UID of the writer.
"""

from dataclasses import dataclass

RESULTS_DIRECTORY = "results"
RESULTS_LISTING = ".ciuic-results.json"
RESULTS_RECORD = "archive/results.json"


@dataclass(frozen=True)
class RunLayout:
    """Maps names to the keys of one run, as one job writes them."""

    prefix: str
    job_uid: str

    def get_key(self, *parts: str) -> str:
        """Return the key of a path that is relative to the run."""
        return "/".join((self.prefix, *parts))

    def get_name(self, identifier: object) -> str:
        """Return the name under which this job stores a checkpoint or an attempt."""
        return f"{identifier}.{self.job_uid}"

    def get_record_key(self, name: str, rank: int) -> str:
        """Return the key of a shard's record in the checkpoint that is stored under `name`."""
        return self.get_key("steps", name, f"rank-{rank:05d}.json")

    def get_manifest_key(self, name: str) -> str:
        """Return the key of the manifest of the checkpoint that is stored under `name`."""
        return self.get_key("manifests", f"{name}.json")


def get_basename(key: str) -> str:
    """Return the last segment of a key."""
    return key.rsplit("/", 1)[1]
