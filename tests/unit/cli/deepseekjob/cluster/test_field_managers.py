"""Taking over kubectl's fields. tests/component/operator/test_job_files.py shows the effect on a real API server."""

from typing import Any

import pytest
import urllib3

from ciuic_api import API_VERSION, KIND
from deepseekjob.cluster.field_managers import LAST_APPLIED, update_last_applied
from deepseekjob.cluster.kube import Cluster
from deepseekjob.errors import ClientError
from tests.unit.cli.fake_api import TINY, FakeApi

DOCUMENT = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "tiny"}}


def make_existing(manager: str) -> dict[str, Any]:
    fields: dict[str, Any] = {"f:metadata": {"f:annotations": {f"f:{LAST_APPLIED}": {}}}}
    entries = [{"manager": manager, "operation": "Update", "fieldsV1": fields}]
    metadata = {"resourceVersion": "1", "annotations": {LAST_APPLIED: "{}"}, "managedFields": entries}
    return DOCUMENT | {"metadata": metadata}


class BusyApi(FakeApi):
    """Refuses the first patches, as if the operator had written the status before each."""

    def __init__(self, conflicts: int) -> None:
        existing = (200, make_existing("kubectl-client-side-apply"))
        super().__init__({f"GET {TINY}": existing})
        self.answers = [(409, {"message": "the object has been modified"})] * conflicts + [existing] * 2

    def respond(self, method: str, path: str, parts: Any) -> urllib3.HTTPResponse:
        if method == "PATCH":
            self.responses[f"PATCH {TINY}"] = self.answers.pop(0)
        return super().respond(method, path, parts)


def test_job_is_read_again_after_a_concurrent_write() -> None:
    api = BusyApi(conflicts=1)
    Cluster(api, "x").apply(DOCUMENT)
    assert [method for method, _, _ in api.requests] == ["GET", "PATCH", "GET", "PATCH", "PATCH"]


def test_file_is_not_applied_without_the_fields_of_the_earlier_one() -> None:
    api = BusyApi(conflicts=100)
    with pytest.raises(ClientError, match="keeps changing tiny"):
        Cluster(api, "x").apply(DOCUMENT)
    assert not any("apply-patch" in parts["header_params"]["Content-Type"] for _, _, parts in api.requests)


def test_annotation_of_a_gitops_tool_is_left_alone() -> None:
    assert update_last_applied(DOCUMENT, make_existing("argocd-controller")) == DOCUMENT
