"""Tests that the agent starts without parsing the public CA certificates, which the store's clients still get."""

import os
import subprocess
import sys

import certifi

PROGRAM = """
import os, sys
from ciuic_agent.bootstrap import import_aiohttp
import_aiohttp()
print(sys.modules["aiohttp.connector"]._SSL_CONTEXT_VERIFIED.cert_store_stats()["x509"], os.environ["SSL_CERT_FILE"])
"""


def test_aiohttp_loads_no_certificate_and_the_variable_is_kept():
    environ = os.environ | {"SSL_CERT_FILE": certifi.where()}
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], env=environ, text=True) == f"0 {certifi.where()}\n"
