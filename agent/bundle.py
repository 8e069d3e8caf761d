"""Bundle this interpreter, a few programs and all their shared libraries with the packages installed in /ciuic.

Every pod copies the bundle, so it should have few files and bytes.
"""

import compileall
import py_compile
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path("/ciuic")
LIB = ROOT / "lib"
SITE_PACKAGES = LIB / "site-packages"
PROGRAMS = {
    "python": sys.executable,
    "cp": "/bin/cp",
    "openssl": "/usr/bin/openssl",
    "py-spy": str(SITE_PACKAGES / "bin/py-spy"),
}
UNUSED_STDLIB = shutil.ignore_patterns(
    "__pycache__",
    "config-*",
    "*curses*",
    "*dbm*",
    "distutils",
    "ensurepip",
    "lib2to3",
    "nis.*",
    "pydoc*",
    "readline.*",
    "sitecustomize.py",
    "test",
    "_test*",
    "turtle.py",
    "venv",
)
AWS_SERVICES = ("s3", "signin", "sso", "sso-oidc", "sts")
"""The agent calls S3, and boto3's credential providers call the others."""
DRIVER_DEPENDENCIES = ("libdl.so.2", "libpthread.so.0", "librt.so.1", "libutil.so.1", "libresolv.so.2")
"""Libraries loaded at run time, such as NVML, must not mix these parts of the user's glibc with the bundled one."""


def replace_sources_with_bytecode(directory: Path) -> None:
    if not compileall.compile_dir(directory, quiet=1, legacy=True):
        sys.exit(f"cannot compile {directory}")
    for path in list(directory.rglob("*")):
        if path.suffix in (".py", ".pyi", ".pyx", ".pxd", ".c", ".h", ".rst"):
            path.unlink()


def add_programs() -> None:
    (ROOT / "libexec").mkdir()
    for name, source in PROGRAMS.items():
        shutil.copy(source, ROOT / "libexec" / name)
        if name != "python":
            (ROOT / "bin" / name).symlink_to("python")  # The launcher selects the program by its own name.


def add_standard_library() -> None:
    unpacked = LIB / "stdlib"
    shutil.copytree(sysconfig.get_path("stdlib"), unpacked, ignore=UNUSED_STDLIB)
    (unpacked / "lib-dynload").rename(LIB / "lib-dynload")
    replace_sources_with_bytecode(unpacked)
    archive = shutil.make_archive(str(unpacked), "zip", unpacked)
    shutil.rmtree(unpacked)
    # A ._pth file fixes sys.path and turns on isolated mode.
    search_path = (archive, LIB / "lib-dynload", SITE_PACKAGES, ROOT / "packages", LIB / "pip.zip")
    (ROOT / "bin/python._pth").write_text("".join(f"{entry}\n" for entry in search_path))


def pack_pip() -> None:
    """Put pip in one file. The image's interpreter runs it, and falls back to the sources if it has another version."""
    unpacked = LIB / "pip"
    unpacked.mkdir()
    shutil.move(SITE_PACKAGES / "pip", unpacked / "pip")  # A directory of a lower image layer cannot be renamed.
    for path in list(unpacked.rglob("*.exe")):
        path.unlink()
    unchecked = py_compile.PycInvalidationMode.UNCHECKED_HASH
    compileall.compile_dir(unpacked, quiet=1, legacy=True, invalidation_mode=unchecked)
    shutil.make_archive(str(unpacked), "zip", unpacked)
    shutil.rmtree(unpacked)


def shrink_packages() -> None:
    shutil.rmtree(SITE_PACKAGES / "bin")
    for service in list(SITE_PACKAGES.glob("boto*/data/*")):
        if service.is_dir() and service.name not in AWS_SERVICES:
            shutil.rmtree(service)
    replace_sources_with_bytecode(SITE_PACKAGES)
    subprocess.run(["strip", "--strip-unneeded", ROOT / "libexec/py-spy", *SITE_PACKAGES.rglob("*.so")], check=True)


def add_shared_libraries() -> None:
    binaries = [*(ROOT / "libexec").iterdir(), *LIB.rglob("*.so")]
    # ldd reports a failure for static executables, so check its output instead of its exit code.
    listing = subprocess.run(["ldd", *binaries], capture_output=True, text=True).stdout
    if "not found" in listing:
        sys.exit(f"a shared library is missing:\n{listing}")
    libraries = {name: Path(path) for name, path in re.findall(r"(\S+) => (/\S+)", listing)}
    libraries |= {name: libraries["libc.so.6"].with_name(name) for name in DRIVER_DEPENDENCIES}
    libraries["ld.so"] = Path("/usr/bin/ld.so")
    for name, path in libraries.items():
        shutil.copy(path, LIB / name)


if __name__ == "__main__":
    add_programs()
    add_standard_library()
    pack_pip()
    shrink_packages()
    add_shared_libraries()
