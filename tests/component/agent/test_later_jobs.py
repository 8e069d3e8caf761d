"""A job that reads the results of another one gets all of them, or an error that names what is missing."""

import json
import os
import pickle
from pathlib import Path
from tempfile import mkdtemp

import pytest
from msgspec.structs import replace

from ciuic.protocol.records import CheckpointId
from ciuic_agent.project.datasets import fetch_datasets
from ciuic_agent.project.errors import PreparationError
from ciuic_api.wire.agent_config import Dataset
from ciuic_store import results
from ciuic_store.backends.base import PART_BYTES
from ciuic_store.backends.s3 import S3Store
from ciuic_store.omissions import MAX_NAMES, Cause
from ciuic_store.parts import SaveKind, SaveRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.layout import RESULTS_LISTING
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.storage import ObjectRange, RemoteFolder
from tests.support.builders import agent_config
from tests.support.checkpoint_files import read_tree
from tests.support.fakes.s3_dialects import VENDORS, serve_dialect
from tests.support.stored_versions import store_update

RUN = "runs/team/first"
LISTING = f"{RUN}/results/{RESULTS_LISTING}"
SECRET = "acme-training-data"
MODEL = pickle.dumps({"data": f"s3://{SECRET}/train.csv"})
FILES = {"final/model.pkl": MODEL, "metrics.json": b"{}"}


class Pipeline:
    def __init__(self, server, directory: Path) -> None:
        self.objects = server.objects
        self.config = replace(server.config(), prefix="runs/team/second")
        self.store = S3Store(self.config)
        self.run = CheckpointRepository(self.store, RUN, compatibility_key="", job_uid="first")
        self._directory = directory

    def publish(self, files, **fields) -> None:
        store_update(self.run, files, **fields)
        results.Publisher(self.run, S3Store(self.config), RUN, "first", lambda: None).publish()

    def edit_listing(self, edit) -> None:
        listing = json.loads(self.objects[LISTING])
        edit(listing)
        self.objects[LISTING] = json.dumps(listing).encode()

    def fetch(self, name: str = "") -> dict[str, bytes]:
        """Return what a new pod of the later job gets."""
        pod = Path(mkdtemp(dir=self._directory))
        dataset = Dataset(source=f"s3://{self.config.bucket}/{RUN}/results{name}", path=f"{pod}/data/")
        config = agent_config(datasets=(dataset,), store=self.config, datasets_directory=str(pod))
        fetch_datasets(config, lambda *_: None, has_run=False)
        return {name: content for name, content in read_tree(pod / "data").items() if name != RESULTS_LISTING}

    def open_folder(self, name: str = "") -> RemoteFolder:
        return RemoteFolder(f"s3://{self.config.bucket}/{RUN}/results{name}", self.config, "model", timeout_seconds=0)


@pytest.fixture
def pipeline(credentials, monkeypatch, tmp_path):
    monkeypatch.setattr(results, "list_secrets", lambda: {SECRET})
    with serve_dialect(VENDORS["aws"]) as server:
        yield Pipeline(server, tmp_path)


def test_files_without_a_copy_arrive_in_every_pod(pipeline, monkeypatch):
    monkeypatch.setattr(results, "MAX_OBJECTS", 3)
    monkeypatch.setattr(results, "MAX_SAVE_BYTES", PART_BYTES)
    weights = os.urandom(PART_BYTES + 5)
    wanted = FILES | {"step-2/weights": weights} | {f"samples/{n}": b"x" * n for n in range(MAX_NAMES + 5)}
    unwanted = {"step-1/weights": b"old", ".git/config": b"", ".env": b"A=1"}
    saves = {f"step-{step}": SaveRecord(SaveKind.DECLARED, CheckpointId(step, 1), 0) for step in (1, 2)}
    pipeline.publish(wanted | unwanted | {"last": "step-2/weights"}, saves=saves, name="step-2")
    published = [content for key, content in pipeline.objects.items() if "/results/" in key]
    assert len(published) == 3 and MODEL not in published
    pipeline.objects[f"{RUN}/results/added"] = b"by a user"
    for _ in range(2):  # The second pod has the listing of the first.
        assert pipeline.fetch() == wanted | {"last": weights, "added": b"by a user"}
    assert pipeline.fetch("/final") == pipeline.fetch("/final/model.pkl") == {"model.pkl": MODEL}

    assert pipeline.open_folder("/final").read_optional("model.pkl") == MODEL
    folder = pipeline.open_folder("/step-2")
    assert folder.list_files() == ["weights"] and not folder.read_optional("absent")
    assert folder.read_ranges([ObjectRange("weights", PART_BYTES - 2, PART_BYTES + 3)]) == [weights[-7:-2]]


def test_only_result_is_withheld_and_replaces_the_earlier_one(pipeline):
    pipeline.publish({"model.pkl": b"last night"})
    pipeline.publish({"model.pkl": MODEL}, attempt=2)
    assert pipeline.fetch() == {"model.pkl": MODEL}


@pytest.mark.parametrize("fault", ["deleted", "replaced", "damaged", "not stored"])
def test_file_that_cannot_be_read_is_named(pipeline, fault):
    pipeline.publish(FILES)
    chunks = [key for key in pipeline.objects if "/chunks/" in key]
    if fault == "deleted":
        pipeline.run.chunks.delete_chunks(pipeline.run.chunks.list_chunks())
    elif fault == "replaced":
        store_update(pipeline.run, {"final/model.pkl": b"unfinished"}, attempt=2)
    elif fault == "damaged":
        pipeline.objects |= {key: pipeline.objects[key][::-1] for key in chunks}
    else:
        lost = {"reason": Cause.UNREADABLE, "count": 1, "names": ["/work/final/model.pkl"]}
        pipeline.edit_listing(lambda listing: listing.update(omitted=[lost]))
    for name in ("", "/final"):
        with pytest.raises(PreparationError, match=r"lack \S*final/model\.pkl") as raised:
            pipeline.fetch(name)
        assert raised.value.is_permanent
    folder = pipeline.open_folder("/final")
    with pytest.raises(ConfigurationError, match=r"lack \S*final/model\.pkl"):
        folder.read(folder.list_files())
    assert pipeline.fetch("/metrics.json") == {"metrics.json": b"{}"}


def test_results_of_an_earlier_release_arrive_if_their_listing_names_them_all(pipeline):
    pipeline.publish(FILES)
    pipeline.edit_listing(lambda listing: listing.pop("withheld"))
    assert pipeline.fetch() == FILES
    pipeline.edit_listing(lambda listing: listing["omitted"][0].update(count=500))
    with pytest.raises(PreparationError, match=r"final/model\.pkl \(500 in all\)"):
        pipeline.fetch()


def test_unfinished_results_are_refused(pipeline):
    pipeline.publish(FILES)
    del pipeline.objects[LISTING]
    with pytest.raises(PreparationError, match="has not finished writing"):
        pipeline.fetch()
