"""Manage the checkpoints of a run. The kubectl plugin runs this command in a pod.

S3 credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Only `prune --delete` deletes data. Output for programs is
one JSON object per line with a field `kind`, so that it can be told apart from warnings in a pod's log.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace as replace_fields
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from ciuic.protocol.units import format_bytes
from ciuic.snapshots.shard_format import ShardFormatError
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_store.archive import FileTree, FileVersion, list_saved_files
from ciuic_store.backends.base import ObjectNotFoundError, StoreError
from ciuic_store.backends.factory import open_store
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.errors import ExportError
from ciuic_store.isolation import restore_stderr
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, Manifest
from ciuic_store.pins import PinRefusedError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.retention import MIN_ABANDONED_AGE, MIN_RECENT_CHECKPOINTS, select_deletions
from ciuic_store.run_options import (
    add_checkpoint_option,
    add_export_options,
    add_run_options,
    hold_checkpoint,
    locate_url,
    open_run,
    parse_checkpoint,
)
from ciuic_store.selection import find_best_checkpoint, find_last_attempt, list_current_checkpoints, select_checkpoint
from ciuic_store.shards import ShardReader

MAX_PIN_DAYS = 3650


def main(arguments: Sequence[str] | None = None) -> None:
    restore_stderr()
    options = _parse_options(arguments)
    try:
        options.action(options)
    except (DamagedCheckpointError, ShardFormatError) as error:
        sys.exit(f"error: the checkpoint cannot be used: {error}")
    except (ExportError, PinRefusedError, StoreError, OSError) as error:
        sys.exit(f"error: {error}")


def list_checkpoints(options: argparse.Namespace) -> None:
    """Print the committed checkpoints, newest first. Shards are checked for their size but not read."""
    run = open_run(options)
    times, current, best = run.list_commit_times(), list_current_checkpoints(run), find_best_checkpoint(run)
    pins = [pin for pin in run.pins.read().values() if pin.is_active(datetime.now(UTC))]
    rows = []
    for checkpoint in sorted(times, reverse=True):
        row: dict[str, Any] = {
            "checkpoint": str(checkpoint),
            "step": checkpoint.step,
            "committed": f"{times[checkpoint]:%Y-%m-%dT%H:%M:%SZ}",
            "state": "Available" if checkpoint in current else "Abandoned",
        }
        if checkpoint == best:
            row |= {"best": True, "message": "lowest evaluation loss"}
        if own_pins := [pin.describe() for pin in pins if pin.checkpoint == checkpoint]:
            row["pins"] = own_pins
        try:
            manifest = run.get_manifest(checkpoint)
            row |= {"shards": manifest.world_size, "sizeBytes": manifest.size_bytes}
            if manifest.is_automatic:
                row["message"] = "automatic save"
            run.check_present(manifest)
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            if checkpoint not in run.list_checkpoints():
                continue  # The job has deleted it in the meantime.
            row |= {"state": "Damaged", "message": str(error)}
        rows.append(row)
    outputs, sizes = run.list_outputs(), run.measure_directories()
    if options.json:
        listing = {"run": options.run, "checkpoints": rows, "outputs": outputs, "storedBytes": sizes}
        print(json.dumps({"kind": "CheckpointList", **listing}))
        return
    line = "{:<16} {:>6} {:>14}  {:<20}  {}".format
    print(line("CHECKPOINT", "SHARDS", "SIZE", "COMMITTED", "STATE") if rows else f"{options.run} has no checkpoints.")
    for row in rows:
        size = format_bytes(row["sizeBytes"]) if "sizeBytes" in row else "-"
        state = ": ".join(filter(None, (row["state"], row.get("message"))))
        print(line(row["checkpoint"], row.get("shards", "-"), size, row["committed"], state))
        for description in row.get("pins", ()):
            print(f"  {description}")
    if any(sizes.values()):
        parts = ", ".join(f"{format_bytes(size)} in {name}/" for name, size in sizes.items() if size)
        print(f"Stored: {parts}")
    for uri in outputs:
        print(f"Final outputs: {uri}")


def verify_checkpoints(options: argparse.Namespace) -> None:
    """Read every byte of the selected checkpoints and compare the checksums. Raises ExportError if any is damaged."""
    run = open_run(options)
    selected = sorted(run.list_checkpoints(), reverse=True) if options.all else []
    selected = selected or [select_checkpoint(run, options.checkpoint).checkpoint]
    damaged = []
    for checkpoint in selected:
        try:
            manifest = run.get_manifest(checkpoint)
            run.check_present(manifest)
            reader = run.open_reader(manifest)
            size_bytes = sum(
                len(chunk) for shard in manifest.shards for chunk in reader.read_original(shard.rank).chunks
            )
            print(f"{checkpoint}: OK, {size_bytes:,} bytes verified")
        except (DamagedCheckpointError, ObjectNotFoundError) as error:
            if checkpoint in run.list_checkpoints():
                print(f"{checkpoint}: damaged: {error}")
                damaged.append(str(checkpoint))
            elif options.all:
                print(f"{checkpoint}: deleted during verification")
            else:
                raise ExportError(f"checkpoint {checkpoint} was deleted during verification; try again") from error
    if damaged:
        raise ExportError(f"damaged checkpoints: {', '.join(damaged)}")


def pin_checkpoint(options: argparse.Namespace) -> None:
    """Keep a checkpoint, whatever the retention policy says."""
    run = open_run(options)
    manifest = select_checkpoint(run, options.checkpoint)
    expires = datetime.now(UTC) + timedelta(days=options.days) if options.days is not None else None
    run.check_present(manifest)
    run.pin(manifest, user=options.user, reason=options.reason, expires=expires)
    expiry = f"{expires:%Y-%m-%dT%H:%M:%SZ}" if expires else "it is unpinned"
    print(f"Checkpoint {manifest.checkpoint} is pinned until {expiry}.")


def unpin_checkpoint(options: argparse.Namespace) -> None:
    """Remove the pin of a checkpoint, so that retention applies to it again."""
    run, now = open_run(options), datetime.now(UTC)
    active = {key: pin for key, pin in run.pins.read().items() if pin.is_active(now)}
    pins = {key: pin for key, pin in active.items() if options.checkpoint in (pin.checkpoint, pin.checkpoint.step)}
    if not pins:
        pinned = ", ".join(map(str, sorted({pin.checkpoint for pin in active.values()}))) or "none"
        raise ExportError(f"checkpoint {options.checkpoint} is not pinned; the pinned checkpoints are: {pinned}")
    descriptions = {key: f"{pin.checkpoint}, {pin.describe()}" for key, pin in pins.items()}
    if len(pins) > 1 and not options.all:
        raise ExportError(f"there are {len(pins)} pins: {'; '.join(descriptions.values())}. Add --all to remove them")
    for key, description in descriptions.items():
        run.pins.remove(key)
        print(f"Removed the pin of {description}.")


def prune_run(options: argparse.Namespace) -> None:
    """Show or delete the checkpoints that a retention policy does not keep. The newest and the pinned ones always stay."""
    if options.keep_last < MIN_RECENT_CHECKPOINTS or options.keep_every_steps < 0:
        raise ExportError(f"--keep-last must be at least {MIN_RECENT_CHECKPOINTS}, and --keep-every-steps at least 0")
    run, now = open_run(options), datetime.now(UTC)
    owner = run.read_owner()

    def is_unchanged() -> bool:
        """Check that no new attempt has begun, which could restore any checkpoint."""
        is_known = owner is None or options.attempt is None or owner.attempt <= options.attempt
        if not is_known or run.read_owner() != owner:
            raise ExportError("a job has started or restarted in this run since the command began; run it again")
        return True

    inventory = run.take_inventory(find_last_attempt(run), (), now if options.abandoned else now - MIN_ABANDONED_AGE)
    committed = dict(inventory.committed)
    for checkpoint, traits in inventory.committed.items():
        try:
            run.check_present(run.get_manifest(checkpoint))
        except (DamagedCheckpointError, ObjectNotFoundError):  # It must not take the place of an intact one.
            committed[checkpoint] = traits._replace(is_damaged=True)
    # The job may have fallen back to an older checkpoint, which the store shows only after its next commit.
    inventory = replace_fields(inventory, committed=committed, protected={*inventory.protected, *options.protect})
    causes = select_deletions(inventory, RetentionPolicy(last=options.keep_last, every_steps=options.keep_every_steps))
    selected = run.delete_checkpoints(causes, is_unchanged) if options.delete else causes
    verb, count = "Deleted" if options.delete else "Would delete", 0
    for checkpoint in selected:
        size = f", {format_bytes(committed[checkpoint].size_bytes)}" if checkpoint in committed else ""
        print(f"{verb} {checkpoint} ({causes[checkpoint].lower()}{size})")
        count += 1
    if not count:
        print("No checkpoint can be deleted with this policy.")
    elif not options.delete:
        print("Nothing was deleted. To delete these checkpoints, add --delete.")
    if options.delete:
        run.abort_stale_uploads(inventory, now, is_unchanged)


class _ShardSource(RangeReader):
    """Reads and verifies a stored shard while it is uploaded elsewhere."""

    def __init__(self, reader: ShardReader, rank: int) -> None:
        super().__init__(reader.manifest.shards[rank].size_bytes)
        self._reader = reader
        self._rank = rank

    def read_range(self, part: range) -> memoryview:
        return memoryview(b"".join(self._reader.read_range(self._rank, part.start, part.stop)))


def fork_run(options: argparse.Namespace) -> None:
    """Copy one checkpoint and the run's code to an unused run. An interrupted copy can be repeated."""
    run = open_run(options)
    with hold_checkpoint(run, options.checkpoint, f"fork to {options.destination}") as manifest:
        _copy_checkpoint(run, manifest, options)


def _copy_checkpoint(run: CheckpointRepository, manifest: Manifest, options: argparse.Namespace) -> None:
    checkpoint, config = manifest.checkpoint, locate_url(options, options.destination)
    target = CheckpointRepository(
        open_store(config),
        config.prefix,
        compatibility_key=manifest.compatibility_key,
        job_uid=run.find_writer(checkpoint),
    )
    lineage = [Attempt(attempt=checkpoint.attempt)]
    if target.read_owner() or target.list_checkpoints() or target.list_attempts() not in ([], lineage):
        raise ExportError(f"{options.destination} is already in use; choose another name for the new run")
    # With this record, a job that starts before the copy is complete fails instead of training from step 0.
    target.record_lineage(checkpoint.attempt, lineage)
    run.copy_code(target)  # Pods look for the code that `spec.code` names in their own run.
    reader = run.open_reader(manifest)
    for shard in manifest.shards:
        record = replace(shard, best=None, requires=UNSET, block_size_bytes=BLOCK_BYTES)
        target.put_shard(record, _ShardSource(reader, shard.rank))
        print(f"Copied shard {shard.rank + 1} of {manifest.world_size}.")
    if target.commit(checkpoint, lineage, manifest.world_size):
        raise ExportError(f"{options.destination} does not list all copied shards; run the command again")
    print(f"Copied checkpoint {checkpoint} to {options.destination}.")


def export_checkpoint(options: argparse.Namespace) -> None:
    """Write a Hugging Face model, or the files that a custom script saved, to a new directory or S3 prefix."""
    run = open_run(options)
    with hold_checkpoint(run, options.checkpoint, "export") as manifest:
        _export_to_destination(run, manifest, options)


def _export_to_destination(run: CheckpointRepository, manifest: Manifest, options: argparse.Namespace) -> None:
    if "://" not in options.destination:
        _export_to_directory(run, manifest, Path(options.destination), options)
        return
    config = locate_url(options, options.destination)
    store = open_store(config)
    if store.list(f"{config.prefix}/"):
        raise ExportError(f"{options.destination} is not empty; specify a new location")
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch, "export")
        _export_to_directory(run, manifest, directory, options)
        # config.json comes last, so that an incomplete model cannot be loaded.
        for path in filter(Path.is_file, sorted(directory.rglob("*"), key=lambda path: path.name == "config.json")):
            with path.open("rb") as file:
                store.upload(f"{config.prefix}/{path.relative_to(directory)}", file)
    print(f"Uploaded the files to {options.destination}.")


def _export_to_directory(
    run: CheckpointRepository, manifest: Manifest, directory: Path, options: argparse.Namespace
) -> None:
    if manifest.compatibility_key:  # Only the built-in trainer has one.
        try:
            from ciuic_trainer.commands.export import export  # Everything else in this module works without PyTorch.
        except ImportError as error:
            raise ExportError("the built-in trainer wrote this checkpoint; export it in the trainer image") from error
        export(argparse.Namespace(**vars(options) | {"directory": directory, "checkpoint": manifest.checkpoint}))
        return
    if options.dtype or options.data or options.pretrained or options.adapter or options.no_tokenizer:
        raise ExportError(
            "a custom script's files are exported unchanged; remove --dtype, --data, --pretrained, --adapter and --no-tokenizer"
        )
    if directory.exists():
        raise ExportError(f"{directory} already exists; specify a new directory")
    directory.parent.mkdir(parents=True, exist_ok=True)
    reader = run.open_reader(manifest)
    with tempfile.TemporaryDirectory(prefix=f".{directory.name}-", dir=directory.parent) as scratch:
        staging = Path(scratch, "files")
        _extract_save(reader, staging)
        staging.rename(directory)
    print(f"{directory}: the files of checkpoint {manifest.checkpoint}")


def _extract_save(reader: ShardReader, directory: Path) -> None:
    directory.mkdir()
    files = {directory.resolve() / file.name: file for file in list_saved_files(reader)}
    tree = FileTree({str(path): FileVersion(file.size_bytes, 0, file.link) for path, file in files.items()})
    for path, file in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        if not file.link:
            with path.open("xb") as output:
                output.writelines(file.read())
        elif tree.is_inner_link(str(path), [str(directory.resolve())]):
            path.symlink_to(file.link)


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m ciuic_store", description=__doc__)
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")
    actions = {
        "list": list_checkpoints,
        "verify": verify_checkpoints,
        "export": export_checkpoint,
        "fork": fork_run,
        "pin": pin_checkpoint,
        "unpin": unpin_checkpoint,
        "prune": prune_run,
    }
    commands = {name: subparsers.add_parser(name, help=action.__doc__) for name, action in actions.items()}
    for name, command in commands.items():
        command.set_defaults(action=actions[name])
        add_run_options(command)
    commands["list"].add_argument("--json", action="store_true", help="print JSON instead of a table")
    selection = commands["verify"].add_mutually_exclusive_group()
    selection.add_argument("--all", action="store_true", help="verify every checkpoint")
    add_checkpoint_option(selection)
    for name in ("export", "fork"):
        commands[name].add_argument("destination", metavar="DESTINATION", help="a URI or an absolute path")
        add_checkpoint_option(commands[name])
    add_export_options(commands["export"])
    _add_retention_options(commands["pin"], commands["unpin"], commands["prune"])
    return parser.parse_args(arguments)


def _add_retention_options(
    pin: argparse.ArgumentParser, unpin: argparse.ArgumentParser, prune: argparse.ArgumentParser
) -> None:
    add_checkpoint_option(pin)
    pin.add_argument("--user", help="who needs the checkpoint")
    pin.add_argument("--reason", help="why the checkpoint is needed")
    pin.add_argument("--days", type=_parse_days, help="remove the pin after this many days (default: never)")
    unpin.add_argument("--checkpoint", type=parse_checkpoint, required=True, metavar="STEP[.aATTEMPT]")
    unpin.add_argument("--all", action="store_true", help="remove all of its pins if it has several")
    prune.add_argument("--keep-last", type=int, required=True, help="as checkpoint.keep.last")
    prune.add_argument("--keep-every-steps", type=int, required=True, help="as checkpoint.keep.everySteps")
    prune.add_argument("--abandoned", action="store_true", help="include abandoned checkpoints of the last 24 hours")
    prune.add_argument("--delete", action="store_true", help="delete the checkpoints instead of showing them")
    prune.add_argument(
        "--protect", type=_parse_full_id, action="append", default=[], metavar="STEP.aATTEMPT", help="also keep this"
    )
    prune.add_argument("--attempt", type=int, help="delete nothing if a later attempt owns the run")


def _parse_days(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= MAX_PIN_DAYS:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of days from 1 to {MAX_PIN_DAYS}")
    return int(text)


def _parse_full_id(text: str) -> CheckpointId:
    checkpoint = CheckpointId.parse(text)
    if checkpoint is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a checkpoint ID; use STEP.aATTEMPT, for example 1000.a1")
    return checkpoint


if __name__ == "__main__":
    main()
