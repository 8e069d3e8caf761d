"""Checks that the public Python API is documented completely. `test_generated.py` keeps its page up to date."""

import pytest

from tools.python_reference import Entry, list_attributes, list_entries

ENTRIES = list(list_entries())
CIUIC_FUNCTIONS = [
    entry for entry in ENTRIES if entry.definition.is_function and entry.definition.package.name == "ciuic"
]


def test_every_public_name_has_a_docstring() -> None:
    undocumented = []
    for entry in ENTRIES:
        undocumented += [item.path for item in (entry.definition, *list_attributes(entry)) if not item.docstring]
    assert undocumented == []
    assert {"Client.run", "step", "save_if_requested", "checkpoints.begin_stage"} <= {entry.name for entry in ENTRIES}


@pytest.mark.parametrize("entry", CIUIC_FUNCTIONS, ids=lambda entry: entry.name)
def test_docstring_describes_exactly_the_arguments(entry: Entry) -> None:
    described = []
    for section in entry.definition.docstring.parse(warnings=False):
        if section.kind.value == "parameters":
            described += [item.name.lstrip("*") for item in section.value]
    assert described == [parameter.name for parameter in entry.definition.parameters if parameter.name != "self"]
