"""Verify, fork or export a checkpoint. These read all of its data, so the kubectl plugin runs them in a pod.

S3 credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
"""

import argparse
import sys
from collections.abc import Sequence

from ciuic_store.backends.base import ObjectNotFoundError, StoreError
from ciuic_store.backends.factory import open_store
from ciuic_store.forks import Fork
from ciuic_store.isolation import restore_stderr
from ciuic_store.local_files import write_files
from ciuic_store.locations import Location, list_saved_files
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import SaveKind
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_options import (
    add_checkpoint_option,
    add_destination_option,
    add_run_options,
    locate_url,
    open_export,
    open_run,
)
from ciuic_store.selection import (
    ExportError,
    hold_checkpoint,
    select_checkpoint,
)
from ciuic_store.shards import ShardReader
from ciuic_store.snapshots.shard_format import ShardFormatError


def main(arguments: Sequence[str] | None = None) -> None:
    restore_stderr()
    try:
        options = _parse_options(arguments)
        options.action(options)
    except (DamagedCheckpointError, ShardFormatError) as error:
        sys.exit(f"error: the checkpoint cannot be used: {error}")
    except (ExportError, StoreError, OSError) as error:
        sys.exit(f"error: {error}")


def verify_checkpoints(options: argparse.Namespace) -> None:
    """Read every byte of the selected checkpoints and compare the checksums. Raises ExportError if any is damaged."""
    run = open_run(options)
    selected = sorted(run.catalog.list_checkpoints(), reverse=True) if options.all else []
    selected = selected or [select_checkpoint(run, options.checkpoint).checkpoint]
    damaged = []
    for checkpoint in selected:
        try:
            manifest = run.catalog.get_manifest(checkpoint)
            run.reader.check_present(manifest)
            reader = run.reader.open_reader(manifest)
            size_bytes = sum(
                len(chunk) for shard in manifest.shards for chunk in reader.read_original(shard.rank).read(0)
            )
            if manifest.has_files:
                size_bytes += _verify_files(reader)
            print(f"{checkpoint}: OK, {size_bytes:,} bytes verified")
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            if checkpoint in run.catalog.list_checkpoints():
                print(f"{checkpoint}: damaged: {error}")
                damaged.append(str(checkpoint))
            elif options.all:
                print(f"{checkpoint}: deleted during verification")
            else:
                raise ExportError(f"checkpoint {checkpoint} was deleted during verification; try again") from error
    if damaged:
        raise ExportError(f"damaged checkpoints: {', '.join(damaged)}")


def _verify_files(reader: ShardReader) -> int:
    """Read all files of a script's checkpoint, and return their size in bytes."""
    size_bytes = 0
    for slot in range(reader.manifest.world_size):
        location = Location(reader, slot)
        for name in location.part.files:
            size_bytes += sum(map(len, location.read_file(name)))
    return size_bytes


def fork_run(options: argparse.Namespace) -> None:
    """Copy a checkpoint and the run's code to an unused run. The newest checkpoint comes with all later files."""
    config = locate_url(options, options.destination)
    store = open_store(config)

    def open_target(compatibility_key: str, job_uid: str) -> CheckpointRepository:
        return CheckpointRepository(store, config.prefix, compatibility_key=compatibility_key, job_uid=job_uid)

    Fork(open_run(options), options.destination, open_target).copy(options.checkpoint, options.ranks)


def export_files(options: argparse.Namespace) -> None:
    """Write the files that a custom script saved to a new directory or S3 prefix."""
    run = open_run(options)
    with hold_checkpoint(run, options.checkpoint, "export") as manifest, open_export(options) as directory:
        if manifest.compatibility_key:
            raise ExportError("the built-in trainer wrote this checkpoint; export it with ciuic-export")
        write_files(list_saved_files(run.reader.open_reader(manifest), SaveKind.DECLARED), directory)
    print(f"{options.destination}: the files of checkpoint {manifest.checkpoint}")


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m ciuic_store", description=__doc__)
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")
    for name, action in (("verify", verify_checkpoints), ("fork", fork_run), ("export", export_files)):
        command = subparsers.add_parser(name, help=action.__doc__)
        command.set_defaults(action=action)
        add_run_options(command)
        if action is verify_checkpoints:
            selection = command.add_mutually_exclusive_group()
            selection.add_argument("--all", action="store_true", help="verify every checkpoint")
            add_checkpoint_option(selection)
        else:
            add_destination_option(command)
            add_checkpoint_option(command)
        if action is fork_run:
            command.add_argument("--ranks", type=int, help="the number of ranks of the job that continues the new run")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    main()
