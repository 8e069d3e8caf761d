"""Watches a script's checkpoint directory, and stages each checkpoint once this pod's part of it is complete.

The script knows nothing of the agent. It writes a checkpoint over minutes, from several pods, and may delete an older one at
any time. The watcher must therefore infer completeness from the files, and hold on to them without hindering the script.

Lifecycle of an attempt:

1. `list_restorable` scans once more for what the previous attempt left behind.
2. `prepare` restores the selected checkpoint, moves incomplete ones aside and records a *baseline* of the existing files.
3. While the ranks run, a thread polls the directory. It finds this volume's *part* of each new checkpoint, and *stages* it
   with hard links, which outlive the script's rotation. The part is then pending until `finish_upload` removes the links.
4. After the ranks have exited, a final scan finds the last checkpoint and, if they succeeded, the other outputs.

Invariants:

- Only files that differ from the baseline count as evidence, because an attempt may overwrite an older checkpoint.
- A part is staged only if two scans in a row find the same files, or if the ranks have exited and it is the newest.
- Of the pods that share a volume, only the lowest slot stages parts. The others read its records; see `volume.py`.
- Only rank 0 writes the file that completes most layouts, so pods on other volumes follow the announcements of slot 0.
- The script's own files are never deleted while it may use them. At most MAX_PARTS parts hold disk space.
- The event loop only reads attributes, which are replaced as a whole. It never takes the lock, since a volume can block.

Polling is used instead of inotify, which does not report the writes of other nodes on a network file system.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import ACKNOWLEDGMENT_FILE, SAVES_LAST_FILE, TrainerInfo, read_trainer_info
from ciuic_agent.directories.announcements import Announcement, Announcer
from ciuic_agent.directories.restore import is_allowed_root, prepare_directory
from ciuic_agent.directories.volume import Baseline, Volume
from ciuic_agent.threads import Worker
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Directive
from ciuic_store import layouts
from ciuic_store.archive import Part
from ciuic_store.repository import CheckpointRepository
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

POLL_SECONDS = (0.25, 5.0)
"""The range of the pause between scans. A directory that is slow to list is scanned less often."""
MAX_PARTS = 3
"""Older parts are discarded, which limits the disk space that links hold while uploads are slow or failing."""
OTHER_STAGE_FLAG = "other-stage"
MARKER_PROBLEM = (
    "DeepSpeed checkpoints without ZeRO are not uploaded because their files do not show that all ranks have finished."
    f" Create the file {layouts.MARKER_FILE} in each checkpoint after save_checkpoint and a barrier."
)


@dataclass(kw_only=True)
class WatchedAttempt:
    """The state of the attempt that wrote to the directory most recently."""

    number: int = 0
    slot: int = 0
    directory: Path | None = None
    """The directory in which ranks register. It is None unless this agent started the ranks."""
    restored_step: int = -1
    baseline: Baseline | None = None
    trainer: TrainerInfo | None = None
    newest_step: int = -1
    """The highest step that has been staged."""
    unsettled: list[Part] = field(default_factory=list)
    """The complete parts of the last poll. They are staged if the next poll finds the same files."""
    unmarked_steps: set[int] = field(default_factory=set)
    """The steps since the last complete checkpoint that lack a required marker file."""
    reset_problem: str = ""
    """Describes a checkpoint that is skipped because the step numbers were reset."""
    repeats_steps: bool = False
    """Whether the script saved a step that the restored checkpoint already includes."""
    succeeded: bool | None = None
    """Whether the ranks finished their work, or None while they run."""
    outputs: dict[str, Path] | None = None
    """The final outputs that remain to be uploaded, by object name, or None until they have been listed."""


class DirectoryWatcher:
    """Polls the directory in a background thread. The event loop only reads attributes, since a volume can hang."""

    def __init__(self, config: AgentConfig, repository: CheckpointRepository) -> None:
        self._config = config
        self._repository = repository
        self._announcer = Announcer(repository, config.nodes)
        self._lock = threading.Lock()
        self._started_at = time.time()
        self._patterns: set[str] = set()
        self._error = ""
        self._parts: dict[CheckpointId, tuple[Volume, Part]] = {}
        self._volume: Volume | None = None
        self.attempt = WatchedAttempt()
        self.prepared_attempt = 0
        self.restored_path = ""
        self.complete: tuple[CheckpointId, ...] = ()
        """The checkpoints whose part on this pod's volume is staged or uploaded, newest first."""
        self.pending: dict[CheckpointId, tuple[Volume, Part]] = {}
        """The parts that this pod has yet to upload."""
        self.uploading: CheckpointId | None = None
        """The part whose upload began most recently. It is not discarded in favor of newer ones."""

    def start(self, on_work: Callable[[], None]) -> None:
        """Start polling. `on_work` is called from another thread when there is something new to upload."""
        self._announcer.start()
        Worker("directory", partial(self._poll_forever, on_work)).start()

    @property
    def problem(self) -> str:
        """Explains why checkpoints are not being saved, if a cause is known."""
        trainer = self.attempt.trainer
        if self._error:
            return self._error
        if len(self.attempt.unmarked_steps) > 1:  # The newest checkpoint may be about to get its marker.
            return MARKER_PROBLEM
        if trainer is None:
            return self.attempt.reset_problem
        return trainer.problem or self.attempt.reset_problem

    @property
    def priority(self) -> CheckpointId | None:
        """The checkpoint that slot 0 is uploading."""
        return self._announcer.incoming.uploading

    def is_done(self) -> bool:
        """Return whether the directory was scanned after the ranks exited, and all final outputs are uploaded."""
        return self.attempt.directory is None or self.attempt.outputs == {}

    # --- Blocking methods for worker threads ---

    @contextmanager
    def _access_volume(self) -> Iterator[None]:
        with self._lock, watch_volume(self._describe_root()):
            yield

    def _describe_root(self) -> str:
        if self._volume is not None:
            return str(self._volume.root)
        return self._config.checkpoint_directory or "the script's checkpoint directory"

    def list_restorable(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """Scan the directory after the previous attempt, and return the checkpoints that are complete on this volume."""
        with self._access_volume():
            if directive.parent is None:
                return ()
            if self.attempt.number != directive.parent:  # The volume may have outlived the previous pod.
                self.attempt = WatchedAttempt(number=directive.parent, slot=directive.slot)
            self.attempt.succeeded, self.attempt.outputs = False, {}
            if self._volume is None or self._announcer.followed_attempt:
                self._announcer.receive(directive.parent)
            self._open_volume()
            found = self._scan(ranks_exited=True)
            return tuple(sorted({*found, *self.complete}, reverse=True))

    def prepare(self, directive: Directive, is_needed: Callable[[], bool]) -> None:
        """Restore the checkpoint and prepare the directory for an attempt. See `prepare_directory` for the errors."""
        with self._access_volume():
            step = directive.restore.checkpoint.step if directive.restore else -1
            self.attempt = WatchedAttempt(number=directive.attempt, slot=directive.slot, restored_step=step)
            self._open_volume()
            volume, patterns = self._volume, set(self._patterns)
            if directive.restore is not None and directive.restore.checkpoint in self._parts:
                volume, _ = self._parts[directive.restore.checkpoint]
        with watch_volume(self._describe_root()):
            volume, name = prepare_directory(self._config, self._repository, directive, volume, patterns, is_needed)
        with self._access_volume():
            self._volume, self.restored_path = volume, ""
            if volume is not None and name:
                self.restored_path = str(volume.root / name)
                self._patterns.add(layouts.get_name_pattern(name))
            self._refresh_parts()
            self.prepared_attempt = directive.attempt

    def finish_upload(self, checkpoint: CheckpointId, *, uploaded: bool) -> None:
        """Release a part's links. Unless it was uploaded, the part is no longer offered for a restore."""
        with self._access_volume():
            if checkpoint in self._parts:
                volume, _ = self._parts[checkpoint]
                if uploaded:
                    volume.release(checkpoint)
                else:
                    volume.discard(checkpoint)
            self._refresh_parts()

    # --- The polling thread ---

    def _poll_forever(self, on_work: Callable[[], None]) -> None:
        while True:
            started_at = time.monotonic()
            before = self.complete, self.attempt.outputs
            try:
                with self._access_volume():
                    self._poll()
                self._error = ""
            except Exception as error:
                if not self._error:
                    logger.exception("scanning the checkpoint directory failed and will be retried")
                self._error = self._error or f"The checkpoint directory cannot be used: {error}."
            if (self.complete, self.attempt.outputs) != before:
                on_work()
            shortest, longest = POLL_SECONDS
            time.sleep(min(longest, shortest + 5 * (time.monotonic() - started_at)))

    def _poll(self) -> None:
        attempt = self.attempt
        succeeded = attempt.succeeded  # The scan is final only if the ranks had exited before it began.
        if attempt.directory is None:
            return
        self._discover_trainer(attempt.directory)
        self._scan(ranks_exited=succeeded is not None)
        if succeeded is not None and attempt.outputs is None:
            attempt.outputs = self._list_outputs(succeeded=succeeded)

    def _open_volume(self) -> None:
        if self._volume is not None:
            return
        announced = self._announcer.incoming.root
        if announced and Path(announced).is_dir() and is_allowed_root(self._config, Path(announced)):
            self._volume = Volume(Path(announced), self._config)
        elif self._config.checkpoint_directory:
            self._volume = Volume(Path(self._config.checkpoint_directory), self._config)

    def _discover_trainer(self, attempt_dir: Path) -> None:
        attempt, trainer = self.attempt, read_trainer_info(attempt_dir, 0)
        if trainer is None or trainer == attempt.trainer:
            return
        if is_allowed_root(self._config, Path(trainer.output_dir)):
            self._volume, attempt.baseline = Volume(Path(trainer.output_dir), self._config), None
            if trainer.other_stage:  # A checkpoint of a later call would be restored into the first one.
                self._volume.set_flag(attempt.number, OTHER_STAGE_FLAG)
            if not trainer.problem:
                self._patterns.add(layouts.TRAINER_PATTERN)
            if self._read_baseline(self._volume) is None:
                return
            logger.info("watching the Trainer's output_dir %s for checkpoints", trainer.output_dir)
        attempt.trainer = trainer
        (attempt_dir / ACKNOWLEDGMENT_FILE).touch()

    def _read_baseline(self, volume: Volume) -> Baseline | None:
        """Return the attempt's baseline. It is created if the directory is new or the script has deleted the records."""
        attempt = self.attempt
        if attempt.directory is not None and not volume.has_flag(attempt.number, f"slot-{attempt.slot}"):
            attempt.baseline = None
        if attempt.baseline is None:
            if attempt.directory is not None and volume.join(attempt.number, attempt.slot):
                volume.write_baseline(attempt.number, attempt.restored_step)
            attempt.baseline = volume.read_baseline(attempt.number)
        return attempt.baseline

    def _scan(self, *, ranks_exited: bool) -> list[CheckpointId]:
        """Stage new parts. Returns the complete parts that another pod on this volume is about to stage."""
        attempt, volume = self.attempt, self._volume
        self._refresh_parts()
        if volume is None or (baseline := self._read_baseline(volume)) is None:
            return []
        slots = volume.list_slots(attempt.number)
        if not ranks_exited and attempt.slot in slots[:1]:
            volume.record_heartbeat()
        if attempt.slot not in slots or volume.has_flag(attempt.number, OTHER_STAGE_FLAG):
            return []
        self._announcer.followed_attempt = 0 if 0 in slots else attempt.number
        if attempt.slot != slots[0]:
            return [part.checkpoint for part in self._find_parts(volume, baseline, slots)[:1]] if ranks_exited else []
        found = self._find_parts(volume, baseline, slots)
        # A killed script may have been deleting an older checkpoint, so only the newest one is trusted without waiting.
        settled = [part for part in found if part in attempt.unsettled or (ranks_exited and part is found[0])]
        attempt.unsettled = found
        for part in reversed(settled):
            with suppress(FileNotFoundError):  # The script has rotated the checkpoint away.
                if part.checkpoint.step > attempt.newest_step and volume.stage(part):
                    logger.info("found checkpoint %s in %s", part.checkpoint, volume.root / part.name)
                    self._refresh_parts()
        for checkpoint in set(self.complete[MAX_PARTS:]) - {self.uploading, self.priority}:
            self._parts[checkpoint][0].discard(checkpoint)
        if attempt.slot == 0:
            parts = tuple(replace(self._parts[checkpoint][1], files={}) for checkpoint in self.complete)
            self._announcer.outgoing = Announcement(attempt.number, str(volume.root), parts, self.uploading)
            attempt.repeats_steps = attempt.repeats_steps or self._has_repeated_steps(volume.root, baseline)
            attempt.reset_problem = self._describe_step_reset(volume.root)
        return []

    def _find_parts(self, volume: Volume, baseline: Baseline, slots: tuple[int, ...]) -> list[Part]:
        """Return the complete parts that this attempt has written since the last staged one, newest first."""
        root, number = volume.root, baseline.attempt
        announced = {
            (part.checkpoint.step, part.name): part.layout
            for part in self._announcer.incoming.parts
            if part.checkpoint.attempt == number and 0 not in slots
        }
        candidates = layouts.list_candidates(root)
        local_patterns = {
            layouts.get_name_pattern(name)
            for _, name in candidates[:MAX_PARTS]
            if announced and name not in baseline.entries and layouts.list_files(root, name)
        }
        found: list[Part] = []
        unmarked = set(self.attempt.unmarked_steps)
        for step, name in sorted({*candidates, *announced}, reverse=True):
            if step <= max(baseline.restored_step, self.attempt.newest_step) or len(found) == MAX_PARTS:
                break
            files, old = layouts.list_files(root, name), baseline.entries.get(name, {})
            if not files and layouts.get_name_pattern(name) in local_patterns:
                continue  # This pod does write checkpoints, so its part has been rotated away.
            # Files of an earlier attempt prove nothing about a checkpoint that is being overwritten.
            new = {path: version for path, version in files.items() if old.get(path) != version}
            layout = announced.get((step, name)) or layouts.detect_layout(root, name, new)
            if layout is layouts.Layout.LIGHTNING:
                files = new  # Only rank 0 updates last.ckpt, so other pods still have the restored one.
            if layouts.needs_marker(layout, self._config.nodes * self._config.ranks_per_node):
                unmarked.add(step)
                continue
            with suppress(FileNotFoundError):
                if layout and layouts.is_complete(root, name, layout, new, len(slots) * self._config.ranks_per_node):
                    checkpoint = CheckpointId(step, number)
                    found.append(
                        Part(
                            checkpoint=checkpoint,
                            root=str(root),
                            name=name,
                            layout=layout,
                            slots=slots,
                            files=files,
                            saves_last=name.endswith(".ckpt") and self._saves_last(root),
                        )
                    )
        newest_step = found[0].checkpoint.step if found else self.attempt.newest_step
        self.attempt.unmarked_steps = {step for step in unmarked if step > newest_step}
        return found

    def _saves_last(self, root: Path) -> bool:
        """Return whether the script saves `last.ckpt`. Lightning writes it only after the first named checkpoint."""
        attempt_dir = self.attempt.directory
        return (root / layouts.LIGHTNING_LAST).exists() or bool(
            attempt_dir and (attempt_dir / SAVES_LAST_FILE).exists()
        )

    def _describe_step_reset(self, root: Path) -> str:
        """Return a message if a checkpoint was written after the newest staged one but has no higher step."""
        if not self.complete:
            return ""
        _, newest = self._parts[self.complete[0]]
        if not newest.files:
            return ""
        saved_ns = max(version.modified_ns for version in newest.files.values())
        pattern, baseline = layouts.get_name_pattern(newest.name), self.attempt.baseline
        for step, name in layouts.list_candidates(root):
            if step > newest.checkpoint.step or layouts.get_name_pattern(name) != pattern:
                continue
            if step == newest.checkpoint.step and layouts.LIGHTNING_LAST_VERSIONS.fullmatch(name):
                continue
            files = layouts.list_files(root, name)
            if not files or (baseline is not None and files == baseline.entries.get(name)):
                continue
            if all(version.modified_ns > saved_ns for version in files.values()):
                return (
                    f"Checkpoint {name} is not uploaded because its step is not higher than that of the earlier"
                    f" {newest.name}. Name checkpoints after a global step that never resets."
                )
        return ""

    def _has_repeated_steps(self, root: Path, baseline: Baseline) -> bool:
        """Return whether the oldest checkpoint was written again, although the restored checkpoint is newer."""
        names = [
            name
            for step, name in layouts.list_candidates(root)
            if step < baseline.restored_step and layouts.get_name_pattern(name) in self._patterns
        ]
        if not names or self.attempt.newest_step > baseline.restored_step:
            return False
        old, files = baseline.entries.get(names[-1]), layouts.list_files(root, names[-1])
        return old is None or any(old.get(path, version) != version for path, version in files.items())

    def _refresh_parts(self) -> None:
        """Reload the records of parts, including those in the Trainer's previous `output_dir` if it has changed."""
        attempt, parts = self.attempt, {}
        volumes = [*(volume for volume, _ in self._parts.values()), self._volume]
        for volume in {volume.root: volume for volume in volumes if volume is not None}.values():
            for checkpoint in volume.list_parts():
                part = self._parts[checkpoint][1] if checkpoint in self._parts else volume.read_part(checkpoint)
                if part is None or attempt.slot not in part.slots:
                    continue
                parts[checkpoint] = volume, part
                self._patterns.add(layouts.get_name_pattern(part.name))
                if checkpoint.attempt == attempt.number:
                    attempt.newest_step = max(attempt.newest_step, checkpoint.step)
        self._parts = parts
        self.pending = {
            checkpoint: (volume, part)
            for checkpoint, (volume, part) in parts.items()
            if part.slots[0] == attempt.slot and volume.get_staging_dir(checkpoint).exists()
        }
        self.complete = tuple(sorted(parts, reverse=True))

    def _list_outputs(self, *, succeeded: bool) -> dict[str, Path] | None:
        """Return the final outputs that this pod must upload, or None while other pods still write to the volume."""
        attempt, volume = self.attempt, self._volume
        if volume is None:
            return {}
        volume.set_flag(attempt.number, f"exited-{attempt.slot}")
        slots = volume.list_slots(attempt.number)
        if not succeeded or attempt.slot != slots[0]:
            return {}
        if volume.list_slots(attempt.number, "exited") != slots:
            return None
        self._scan(ranks_exited=True)  # Another pod may have just completed the last checkpoint.
        directory = Path(self._config.checkpoint_directory or volume.root).resolve()
        prefix = f"pod-{attempt.slot}/" if attempt.slot else ""
        paths = volume.list_outputs(directory, self._patterns, self._started_at)
        return {f"{prefix}{path.relative_to(directory)}": path for path in paths}
